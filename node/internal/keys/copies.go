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

// A key's own policy, or else the cluster's, can require that several devices hold a new version
// before its creation is acknowledged. Once the version is committed, the other nodes load its wrapped
// key in the background. The replicated state records which devices hold a version, and calls this the
// version's coverage.

// copiesTimeout limits how long a creation waits for other devices, whose nodes may be down. After a
// timeout, the caller can resume waiting by retrying with the same request ID.
const copiesTimeout = 30 * time.Second

// awaitCopies waits until the required number of devices hold version, which was committed under the
// request ID of plan. If that takes too long or ctx is done, it returns an [OutcomeUnknownError]. It
// does not wait if only one copy is required, or if the version has been destroyed.
func (k *Keys) awaitCopies(ctx context.Context, plan *versionPlan, version *fsm.Version) error {
	ctx, cancel := context.WithTimeout(ctx, copiesTimeout)
	defer cancel()
	membership, err := k.node.Membership()
	if err != nil {
		return err
	}

	for {
		changed := membership.State.Changed() // before reading the state, so that no change is missed
		view := k.node.View()
		key, ok := view.KeyByID(version.Key)
		if !ok || key.Name != plan.key.Name {
			// The caller has reused the ID of a request that concerned a different key.
			return &fsm.Error{
				Code:    fsm.Conflict,
				Message: fmt.Sprintf("request ID %s was already used for a different key", plan.requestID),
			}
		}

		// If one copy is enough, it is the one in the device that created the version.
		want, have := device.RequiredCopies(view, key), len(view.Coverage(version.Key, version.N))
		if have >= want || want <= 1 {
			return nil
		}
		if current, ok := view.Version(version.Key, version.N); ok && !current.State.Live() {
			return nil // the version has been destroyed in the meantime, so no device will load it
		}

		select {
		case <-changed:
		case <-ctx.Done():
			detail := "no other device can load it now"
			if names := membersMissingCopy(view, key, version); len(names) > 0 {
				detail = "waiting for " + strings.Join(names, ", ")
			}
			return &OutcomeUnknownError{
				Request: plan.requestID,
				Cause: fmt.Errorf("the key is committed, but only %d of %d devices hold it (%s): %w",
					have, want, detail, context.Cause(ctx)),
			}
		}
	}
}

// membersMissingCopy returns the sorted names of the members whose devices could hold version, but
// are not recorded as holding it.
func membersMissingCopy(view *fsm.View, key *fsm.Key, version *fsm.Version) []string {
	var names []string
	coverage := view.Coverage(version.Key, version.N)
	for _, member := range local.SortedMembers(view) {
		if member.Device.CanHold(key.Type, version.Material.BlobKind) && !slices.Contains(coverage, member.ID) {
			names = append(names, member.Name)
		}
	}
	return names
}
