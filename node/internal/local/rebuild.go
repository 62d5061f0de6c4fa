package local

import (
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// ErrRebuilding: no key is used or generated until the operators have finished the rebuild.
var ErrRebuilding = errors.New("node: the cluster is being rebuilt, and uses and generates no key until that is finished")

// ErrDKEKNotImported is the ErrNoDKEK of a rebuild, in which none may be created.
var ErrDKEKNotImported error = dkekNotImportedError{}

type dkekNotImportedError struct{}

func (dkekNotImportedError) Error() string {
	return "node: the cluster is being rebuilt, and has no DKEK yet"
}
func (dkekNotImportedError) Is(target error) bool { return target == ErrNoDKEK }

// CheckNotRebuilding returns ErrRebuilding during a rebuild.
func CheckNotRebuilding(view *fsm.View) error {
	if view.Rebuilding() {
		return ErrRebuilding
	}
	return nil
}

// NoDKEKError returns the error for a state without a proven DKEK.
func NoDKEKError(view *fsm.View) error {
	if view.Rebuilding() {
		return ErrDKEKNotImported
	}
	return ErrNoDKEK
}
