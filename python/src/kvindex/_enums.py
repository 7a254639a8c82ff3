"""The protocol's enums as the words of JSON and of the documentation."""

from typing import Optional

from google.protobuf.message import Message


def enum_name(message: Message, field: str) -> str:
    """Returns an enum field as a word: `enum_name(worker.trust, "state")` is `live` for `v1.TRUST_STATE_LIVE`.

    The word is empty if the value is unspecified, or unknown to this version.
    """
    return _value_name(message, field, getattr(message, field))


def enum_names(message: Message, field: str) -> list[str]:
    """Returns a repeated enum field as words: `enum_names(worker, "doubts")`."""
    return [_value_name(message, field, number) for number in getattr(message, field)]


def enum_constant(prefix: str, name: Optional[str]) -> Optional[str]:
    """Returns protobuf's name for a word, such as `CONSISTENCY_LEASE` for `lease`."""
    return None if name is None else f"{prefix}_{name.upper()}"


def _value_name(message: Message, field: str, number: int) -> str:
    enum = message.DESCRIPTOR.fields_by_name[field].enum_type
    if enum is None:
        raise TypeError(f"{field} is no enum")
    if number == 0 or number not in enum.values_by_number:
        return ""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    return str(enum.values_by_number[number].name.removeprefix(prefix).lower())
