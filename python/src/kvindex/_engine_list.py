"""The engines that a request may go to."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Iterable, Union

from . import v1

#: Worker ids, addresses, URLs, or sets of them with a rank or a role.
Names = Iterable[Union[str, v1.CandidateSet]]


@dataclass
class _Content:
    """What a list shares with the lists that `without` derives from it."""

    sets: list[v1.CandidateSet]
    positions: dict[str, list[int]]
    #: The nodes' name for `sets`; empty until a node has reported it.
    candidates_id: str = ""


class EngineList:
    """Engines whose names are sent to a node only once, so that a call costs little in a large fleet.

    Create one for each state of your fleet, keep it, and pass it to `schedule` as `candidates`.
    """

    def __init__(self, names: Names) -> None:
        sets = candidate_sets(names)
        positions: dict[str, list[int]] = {}
        in_order = (name for candidate_set in sets for name in candidate_set.names)
        for position, name in enumerate(in_order):
            positions.setdefault(name, []).append(position)
        self._content = _Content(sets, positions)
        self._excluded: frozenset[int] = frozenset()

    def without(self, *names: str) -> EngineList:
        """Returns the list without these engines, such as the ones that fail. Ignores names that are not in it."""
        rest = copy.copy(self)
        for name in names:
            rest._excluded |= frozenset(self._content.positions.get(name, ()))
        return rest

    def _refer(self, request: v1.ScheduleRequest) -> None:
        """Puts the list into a request: by its id if that is known, and otherwise by its names."""
        request.excluded.extend(sorted(self._excluded))
        request.candidates_id = self._content.candidates_id
        if not request.candidates_id:
            self._spell_out(request)

    def _spell_out(self, request: v1.ScheduleRequest) -> None:
        request.candidates_id = ""
        request.candidates.extend(self._content.sets)
        request.keep_candidates = bool(self._content.sets)

    def _learn_id(self, response: v1.ScheduleResponse) -> None:
        if response.candidates_id:
            self._content.candidates_id = response.candidates_id


def candidate_sets(names: Names) -> list[v1.CandidateSet]:
    if isinstance(names, str):
        raise TypeError("candidates must be a list of names, not one text")
    given = list(names)
    plain = [entry for entry in given if isinstance(entry, str)]
    sets = [entry for entry in given if not isinstance(entry, str)]
    return [*sets, v1.CandidateSet(names=plain)] if plain else sets
