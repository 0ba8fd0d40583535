"""The ``hf-diloco`` command line, with one module per command. Exit codes: 0 success, 1 failure, 2 usage error."""
