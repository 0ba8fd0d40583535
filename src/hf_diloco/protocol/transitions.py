"""Tables of state transitions."""

from enum import Enum

# For each event, the states in which it may occur and the state that follows. An event is ignored only where a state
# leads to itself. An event that a peer can cause lists every state, because a peer may send anything at any time.
type Transitions[Event: Enum, State: Enum] = dict[Event, dict[State, State]]


def ignored_in[State: Enum](*states: State) -> dict[State, State]:
    """Return the entries of the states that an event leaves unchanged."""
    return {state: state for state in states}


def next_state[Event: Enum, State: Enum](table: Transitions[Event, State], state: State, event: Event) -> State:
    """Return the state that follows an event. A pair that the table does not list is a bug of the caller."""
    assert state in table[event], f"{event} is not allowed in {state}"
    return table[event][state]
