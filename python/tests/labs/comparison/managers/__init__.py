"""Generated, interrupted jobs with the real checkpoint managers of Orbax and torchtitan, in a lab.

`plan` turns a seed into a job, `starts` runs it, and `verdict` computes what each start must find.
`loop` trains on each rank, with a framework from one of the `*_script` modules.
"""
