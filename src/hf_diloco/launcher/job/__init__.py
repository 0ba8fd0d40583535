"""A run's *job*: its training command with the files of its folder, which `join --fetch-job` runs on each machine.

The job is one compressed tar file in the run directory. It holds only regular files, among them the `description`.
"""
