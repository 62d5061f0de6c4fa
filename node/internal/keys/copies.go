package keys

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// copiesTimeout bounds how long a committed creation waits for other devices, whose nodes may not
// respond. The caller can ask again under the same request ID.
const copiesTimeout = 30 * time.Second

// awaitCopies returns when as many devices hold the version as its policy wants.
func (k *Keys) awaitCopies(ctx context.Context, m *versionPlan, version *fsm.Version) error {
	ctx, cancel := context.WithTimeout(ctx, copiesTimeout)
	defer cancel()
	membership, err := k.node.Membership()
	if err != nil {
		return err
	}
	for {
		changed := membership.State.Changed()
		view := k.node.View()
		key, ok := view.KeyByID(version.Key)
		if !ok || key.Name != m.key.Name {
			return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("request %s made another key", m.requestID)}
		}
		want, have := device.RequiredCopies(view, key), len(view.Coverage(version.Key, version.N))
		if have >= want || want <= 1 {
			return nil
		}
		if now, ok := view.Version(version.Key, version.N); ok && !now.State.Live() {
			return nil // it was made and then destroyed, so no device will load it
		}
		select {
		case <-changed:
		case <-ctx.Done():
			others := "and no other could hold it now"
			if names := membersMissingCopy(view, key, version); len(names) > 0 {
				others = "not yet " + strings.Join(names, ", ")
			}
			return &OutcomeUnknownError{m.requestID,
				fmt.Errorf("the key is committed, and %d of %d devices hold it, %s: %w", have, want, others, context.Cause(ctx))}
		}
	}
}

// membersMissingCopy names the members whose devices could hold a version and do not.
func membersMissingCopy(view *fsm.View, key *fsm.Key, version *fsm.Version) []string {
	var names []string
	holders := view.Coverage(version.Key, version.N)
	for _, m := range local.SortedMembers(view) {
		if m.Device.CanHold(key.Type, version.Material.BlobKind) && !slices.Contains(holders, m.ID) {
			names = append(names, m.Name)
		}
	}
	return names
}
