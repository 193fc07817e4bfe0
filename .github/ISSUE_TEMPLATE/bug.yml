name: Bug report
description: A save, a restore or a command did the wrong thing.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        If a checkpoint is lost or damaged, keep the run's folder as it is, and do not reboot its nodes: their RAM
        may have a good copy. Report vulnerabilities as SECURITY.md describes.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Include the full error, and tierkeep's warnings before it.
    validations:
      required: true
  - type: textarea
    id: repeat
    attributes:
      label: How can we repeat it?
      description: The command or a small script, the number of nodes and ranks, and how the job was interrupted.
  - type: textarea
    id: doctor
    attributes:
      label: Output of `tierkeep doctor RUN`
      description: Run it where the job runs. RUN is the folder or URL of the checkpoints. Remove names that are private.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `pip list | grep -iE 'tierkeep|torch|jax|orbax|transformers|accelerate|lightning|deepspeed'`.
      render: text
    validations:
      required: true
