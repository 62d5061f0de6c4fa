package local

import (
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// Earlier releases rebuilt a lost cluster by importing its DKEK and its keys into a new one, which may be unfinished.
// The cluster was created with [fsm.Policy.Rebuilding] set, and the operators clear that setting when
// they have finished. Until then, no key may be used or generated, and no DKEK may be generated.

// ErrRebuilding is returned for an attempt to use or generate a key during a rebuild.
var ErrRebuilding = errors.New(
	"node: the cluster is being rebuilt, and cannot use or generate keys until the rebuild is finished")

// ErrDKEKNotImported indicates that a cluster which is being rebuilt has no DKEK yet. It matches
// [ErrNoDKEK], but omits that error's advice to create a DKEK, which a rebuild does not allow.
var ErrDKEKNotImported error = dkekNotImportedError{}

type dkekNotImportedError struct{}

func (dkekNotImportedError) Error() string {
	return "node: the cluster is being rebuilt, and has no DKEK yet"
}

func (dkekNotImportedError) Is(target error) bool { return target == ErrNoDKEK }

// CheckNotRebuilding returns [ErrRebuilding] if the cluster is being rebuilt, and nil otherwise.
func CheckNotRebuilding(view *fsm.View) error {
	if view.Rebuilding() {
		return ErrRebuilding
	}
	return nil
}

// NoDKEKError returns the error to report when the caller has found no proven DKEK in view. That is
// [ErrDKEKNotImported] during a rebuild, and [ErrNoDKEK] otherwise.
func NoDKEKError(view *fsm.View) error {
	if view.Rebuilding() {
		return ErrDKEKNotImported
	}
	return ErrNoDKEK
}
