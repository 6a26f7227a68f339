"""A branch's state and its transitions."""

import enum


class State(enum.Enum):
    """How far a branch has got. A rollback does not change that."""

    NOT_BEGUN = enum.auto()  # there is no database transaction
    BEGUN = enum.auto()  # the transaction has begun, and a request is using it
    PARKED = enum.auto()  # a call in a hold has ended, and has left the transaction open for the next one
    PREPARED = enum.auto()  # the work is stored durably, and awaits the decision
    COMPLETED = enum.auto()  # the branch wrote nothing, has committed in one phase, or was settled


class StateMachine:
    """The base class of a branch. Only these methods change its state."""

    _state = State.NOT_BEGUN

    @property
    def state(self) -> State:
        return self._state

    @property
    def has_begun(self) -> bool:
        return self._state is not State.NOT_BEGUN

    def mark_begun(self) -> None:
        self._state = State.BEGUN

    def mark_parked(self) -> None:
        self._state = State.PARKED

    def mark_resumed(self) -> None:
        if self._state is State.PARKED:
            self._state = State.BEGUN

    def mark_prepared(self) -> None:
        self._state = State.PREPARED

    def mark_completed(self) -> None:
        self._state = State.COMPLETED
