"""Integrations with Transformers and Accelerate."""
