name: Bug report
description: kvindex fails, is slow, or gives a wrong answer
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately instead, as SECURITY.md describes.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands or requests that show the problem.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `kvindex doctor`
      description: >-
        Run it while the problem lasts, with `--server` if the node is on another machine. The output names your
        engines, models and addresses, so replace what is private. If kvindex does not build or start, paste that error.
      render: text
    validations:
      required: true
  - type: textarea
    id: recording
    attributes:
      label: A recording, if a match is wrong
      description: >-
        `kvindex record HOST:PORT` writes an engine's KV events to a file, which lets us replay the fault.
        **The events contain token ids, from which anyone can read the prompts.** Attach only a recording of test
        prompts, made with a freshly started engine, because the file begins with the engine's earlier events.
  - type: input
    id: versions
    attributes:
      label: Versions
      description: "`kvindex --version`, the commit, the operating system, and the engines"
      placeholder: kvindex 0.1.0 at 1a2b3c4, Debian 12, vLLM 0.36.0
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Command lines and logs
      description: The flags or Helm values of kvindex and of the engines, and the log around the problem.
      render: text
