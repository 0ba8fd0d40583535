"""Simulation in virtual time, capacity planning and replay of event tapes."""
