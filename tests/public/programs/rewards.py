"""A reward for `trl grpo` that differs between the completions of a random model."""


def ones(completions: list[str], **_: object) -> list[float]:
    return [text.count("1") + len(text) / 10 for text in completions]
