"""The equations of Decoupled DiLoCo: how updates are compressed, merged and applied."""
