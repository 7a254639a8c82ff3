"""The package for SGLANG_EXTERNAL_MODEL_PACKAGE. With it, SGLang does not spend seconds on importing all its models."""
