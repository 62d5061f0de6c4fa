package node_test

import (
	"errors"
	"fmt"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node"
)

// Final tells errors that another start does not change from temporary ones.
func TestFinal(t *testing.T) {
	t.Parallel()
	for _, err := range []error{
		node.ErrRemoved, &node.RolledBackError{}, &node.BehindMarkError{}, &node.ForeignLogError{},
		&node.DamagedLogError{Cause: errors.New("a checksum is wrong")},
	} {
		if !node.Final(fmt.Errorf("a start: %w", err)) {
			t.Errorf("%v counts as temporary", err)
		}
	}
	for _, err := range []error{
		nil, node.ErrSealed, node.ErrInUse, &node.RunningTwiceError{}, syscall.ENOSPC, &node.DamagedLogError{Cause: fmt.Errorf("read: %w", syscall.EIO)},
	} {
		if node.Final(err) {
			t.Errorf("%v counts as permanent", err)
		}
	}
}
