"""The other processes of a job: its ranks (`ranks/`) and its nodes (`nodes/`)."""
