"""The parts that run in the Python of the rig's SGLang. They use its private interfaces, so a new release may need repairs."""
