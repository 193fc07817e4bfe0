"""What the fields of the libraries' `TrainingArguments` classes do, by their exact names."""

from __future__ import annotations

#: The packages that these tables describe.
LIBRARIES = frozenset({"transformers", "trl", "swift", "axolotl"})


def _names(*lines: str) -> frozenset[str]:
    return frozenset(" ".join(lines).split())


#: They change the weights, and tools may compute them from the number or the kind of the devices.
SCALED = _names(
    "per_device_train_batch_size gradient_accumulation_steps max_steps warmup_steps learning_rate",
    "optim bf16 fp16 tf32 generation_batch_size steps_per_generation",
)

#: They change the weights.
TRAINING = _names(
    # Transformers
    "num_train_epochs lr_scheduler_type lr_scheduler_kwargs warmup_ratio optim_args weight_decay",
    "adam_beta1 adam_beta2 adam_epsilon optim_target_modules max_grad_norm label_smoothing_factor",
    "neftune_noise_alpha dataloader_drop_last train_sampling_strategy group_by_length",
    # TRL
    "beta loss_type loss_weights label_smoothing max_length max_prompt_length truncation_mode",
    "max_completion_length packing packing_strategy shuffle_dataset completion_only_loss",
    "assistant_only_loss router_aux_loss_coef disable_dropout ld_alpha f_divergence_type",
    "f_alpha_divergence_coef use_weighting discopop_tau sync_ref_model ref_model_mixup_alpha",
    "ref_model_sync_steps num_generations temperature top_p top_k min_p repetition_penalty",
    "num_iterations epsilon epsilon_high delta importance_sampling_level reward_weights",
    "scale_rewards mask_truncated_completions top_entropy_quantile entropy_coef desirable_weight",
    "undesirable_weight center_rewards_coefficient normalize_advantages reward_clip_range",
    "rpo_alpha reference_free simpo_gamma cpo_alpha",
    # ms-swift
    "sft_alpha enable_dft_loss train_dataloader_shuffle max_epochs aligner_lr vit_lr optimizer",
    "use_galore galore_target_modules galore_rank galore_update_proj_gap galore_scale",
    "lisa_activated_layers lisa_step_interval advantage_estimator kl_in_reward dynamic_sample",
    "overlong_filter soft_max_length soft_cache_length max_turns teacher_kl_coef",
    # axolotl
    "sample_packing max_seq_length lr_quadratic_warmup cosine_min_lr_ratio lr_groups embedding_lr",
    "cosine_constant_lr_ratio embedding_lr_scale loraplus_lr_ratio loraplus_lr_embedding",
    "alternate_lr_scheduler_type orpo_alpha lisa_n_layers curriculum_sampling relora_prune_ratio",
    "jagged_restart_steps adam_beta3 adam_epsilon2 dion_learning_rate dion_momentum",
)

#: A script may take them from the clock, so a new one does not prove an edit.
SEEDS = _names("seed data_seed")

#: With `sample_packing`, axolotl estimates them from a shuffle of the data.
ESTIMATED = _names("max_steps warmup_steps")

#: With `load_best_model_at_end`, they choose the final weights.
BEST = _names("metric_for_best_model greater_is_better")

#: They describe the machine, but can also have settings of the training.
SETUP = _names(
    "deepspeed fsdp fsdp_config parallelism_config accelerator_config model_init_kwargs",
    "ref_model_init_kwargs average_tokens_across_devices context_parallel_size vllm_engine_kwargs",
)

#: They do not change what a step computes.
NEUTRAL = _names(
    # Files and saving
    "output_dir overwrite_output_dir resume_from_checkpoint resume_only_model ignore_data_skip",
    "restore_callback_states_from_checkpoint save_strategy save_steps save_total_limit",
    "save_only_model save_on_each_node save_safetensors safe_serialization max_shard_size",
    "enable_jit_checkpoint use_flash_ckpt check_model trust_remote_code push_to_hub hub_token",
    "hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision push_to_hub_token",
    "push_to_hub_model_id push_to_hub_organization",
    # Logging
    "logging_dir logging_strategy logging_steps logging_first_step logging_nan_inf_filter debug",
    "log_on_each_node log_level log_level_replica disable_tqdm report_to run_name project",
    "trackio_space_id trackio_bucket_id trackio_static_space_id skip_memory_metrics include_tkps",
    "include_num_input_tokens_seen include_tokens_per_second log_completions log_multimodal",
    "num_completions_to_print log_unique_prompts wandb_log_unique_prompts log_entropy",
    "log_completions_hub_repo log_rollout_offpolicy_metrics acc_strategy",
    # Evaluation
    "do_train do_eval do_predict eval_strategy evaluation_strategy eval_steps eval_delay",
    "eval_on_start per_device_eval_batch_size prediction_loss_only eval_do_concat_batches",
    "eval_use_gather_object eval_accumulation_steps include_for_metrics batch_eval_metrics",
    "bf16_full_eval fp16_full_eval predict_with_generate generation_max_length eval_packing",
    "generation_num_beams generation_config num_generations_eval eval_metric eval_use_evalscope",
    "eval_dataset eval_dataset_args eval_limit eval_generation_config extra_eval_args",
    "eval_sample_packing bench_split bench_dataset do_bench_eval do_causal_lm_eval",
    "max_bench_samples bench_source_max_len",
    # Processes and devices
    "local_rank _n_gpu use_cpu no_cuda use_mps_device tpu_num_cores ddp_backend ddp_timeout",
    "ddp_find_unused_parameters ddp_bucket_cap_mb ddp_broadcast_buffers ddp_static_graph",
    "vllm_mode vllm_server_base_url vllm_server_host vllm_server_port vllm_server_timeout",
    "vllm_group_port vllm_server_group_port vllm_tensor_parallel_size vllm_data_parallel_size",
    "vllm_pipeline_parallel_size",
    # Speed and memory
    "dataloader_num_workers dataloader_pin_memory dataloader_persistent_workers dataset_num_proc",
    "dataloader_prefetch_factor dataloader_multiprocessing_context sample_packing_mp_start_method",
    "sample_packing_efficiency gradient_checkpointing gradient_checkpointing_kwargs use_cache",
    "activation_checkpointing activation_checkpointing_kwargs vit_gradient_checkpointing",
    "torch_compile torch_compile_backend torch_compile_mode torch_empty_cache_steps sleep_level",
    "activation_offloading layer_offloading offload_optimizer offload_model offload_teacher_model",
    "precompute_ref_batch_size ds3_gather_for_generation cache_implementation move_model_batches",
    "vllm_gpu_memory_utilization vllm_enable_sleep_mode vllm_max_num_seqs vllm_enforce_eager",
    "vllm_enable_prefix_caching",
)
