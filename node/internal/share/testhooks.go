package share

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
)

// ProposeHealthForTest publishes the health of the node's share as it appears in view, without checking the file first.
func ProposeHealthForTest(ctx context.Context, s *Store, view *fsm.View) error {
	return s.proposeHealth(ctx, view, false)
}
