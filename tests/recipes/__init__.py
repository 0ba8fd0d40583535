"""Checks that a recipe trains on several machines what it trains on one.

A seed decides a script, its machines and one event (`scenario`). The unedited script, which uses a real Trainer
(`trainer_script`) or a real Accelerate loop (`loop_scripts`), runs once alone and once with the README's commands
(`job`, `events`). `checks` compares the two. It reads the merged steps from the saved model (`training`), so it does
not depend on what the run reports about itself.

Everything runs on the virtual clock of `tests/fault_simulation`. `isolation` gives each script its own global state.
"""
