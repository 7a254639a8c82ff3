"""plan.py CONFIGS [NAME]...: renews the layouts in deployments.json. README.md describes that file."""

import json
import logging
import multiprocessing
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from fuzzer.layouts import DEPLOYMENTS_FILE


def model_config(source, configs, added_fields):
    """Returns the content of a model's config.json."""
    if source.startswith("transformers:"):
        from transformers import AutoConfig

        _, variant, architecture = source.split(":")
        config = AutoConfig.for_model(variant).to_dict()
        config |= {"architectures": [architecture], "dtype": "bfloat16"}
    else:
        name, _, variant = source.partition("+")
        config = json.loads(Path(configs, f"{name}_config.json").read_text())
    text_config = config.get("text_config", config)
    for part in config, text_config:
        part.pop("auto_map", None)
        # The weights' format does not change the cache, but DeepSeek-V4's class needs it.
        if "DeepSeek-V4" not in source:
            part.pop("quantization_config", None)
    text_config.update(added_fields.get(variant, {}))
    if config["model_type"] == "deepseek_v41":
        config["text_config"] = dict(config)
    return config


def plan(deployment, configs, added_fields):
    from fuzzer.in_vllm.planner import plan_layout

    sources = deployment["config"].split(" with ")
    with tempfile.TemporaryDirectory() as folder:
        for name, source in zip([".", "draft"], sources, strict=False):
            config = model_config(source, configs, added_fields)
            Path(folder, name).mkdir(exist_ok=True)
            Path(folder, name, "config.json").write_text(json.dumps(config))
        return plan_layout(folder, deployment["flags"])


def plan_on_gpu(gpu, deployments, configs, added_fields):
    """Returns the deployments' layouts, with None for those that fail. Needs a process that has not imported vLLM."""
    from fuzzer.in_vllm import simulated_gpu

    simulated_gpu.install(gpu)
    import fuzzer.in_vllm.planner  # noqa: F401

    logging.disable(logging.WARNING)
    layouts = []
    for deployment in deployments:
        try:
            layouts.append(in_child(plan, deployment, configs, added_fields))
        except Exception as error:
            layouts.append(None)
            last_lines = str(error.__cause__ or error).strip('"\n').splitlines()[-5:]
            print(f"{deployment['name']} on {gpu} failed:", *last_lines, sep="\n")
    return layouts


def in_child(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        return child.submit(function, *arguments).result()


def write(content):
    """Writes each deployment on a line of its own, so that a diff shows which have changed."""
    added = content["added_fields"].items()
    added = ",\n".join(
        f"{json.dumps(name)}: {json.dumps(fields)}" for name, fields in added
    )
    rows = ",\n".join(map(json.dumps, content["deployments"]))
    DEPLOYMENTS_FILE.write_text(
        f'{{"added_fields": {{\n{added}\n}},\n"deployments": [\n{rows}\n]}}\n'
    )


def main():
    configs, *names = sys.argv[1:]
    content = json.loads(DEPLOYMENTS_FILE.read_text())
    chosen = [
        row for row in content["deployments"] if not names or row["name"] in names
    ]
    changed = 0
    failed = 0
    for gpu in sorted({row["gpu"] for row in chosen}):
        rows = [row for row in chosen if row["gpu"] == gpu]
        layouts = in_child(plan_on_gpu, gpu, rows, configs, content["added_fields"])
        for row, layout in zip(rows, layouts, strict=True):
            if layout is None:
                failed += 1
            elif layout != row.get("layout"):
                changed += 1
                row["layout"] = layout
    write(content)
    print(f"of {len(chosen)} layouts, {changed} have changed and {failed} failed")
    return chosen and not failed


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
