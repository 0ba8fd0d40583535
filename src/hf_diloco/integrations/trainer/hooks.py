"""The former name of the override mechanism."""

from hf_diloco.integrations.shared.overrides import Override

MethodHook = Override
