"""What happens before a script joins a run: its arguments, variables and id, and the checks of them."""
