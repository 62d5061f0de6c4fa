package device

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Some card firmware generates guessable keys of certain types. The driver lists those types in
// [hsm.Capabilities.HeldOnly]: the card may hold such keys, but must not generate them. Older
// releases did not know that, so a cluster may contain weak keys, which operators have to replace.

// A weakScanScope identifies what a scan for weak keys has covered. A scan that found none need not
// be repeated until the scope changes.
type weakScanScope struct {
	incarnation      uint64 // of the cluster; a restore can bring back unmarked keys
	serial, firmware string // of the device
}

// markWeakKeys finds the weak keys that this node's device has generated, and marks them in the
// replicated state. The marks remain when the device is replaced. It is one of the tasks that the
// [Reconciler] runs in the background.
//
// The returned duration is how soon the task needs to run again, or 0 for the default interval.
func (r *Reconciler) markWeakKeys(ctx context.Context) (time.Duration, error) {
	d := r.device
	cluster, ok := r.node.View().Cluster()
	if !ok || !r.node.View().Supports(fsm.Command{Body: &fsm.KeyWeak{}}) {
		return 0, nil // the cluster cannot store the marks yet
	}
	if d.health.Load() == nil || !d.IsReported() {
		return 0, nil // the device has not been probed, or the cluster does not know it yet
	}
	weakTypes := d.token.Capabilities().HeldOnly
	info := d.health.Load().Info
	scope := weakScanScope{incarnation: cluster.Incarnation, serial: info.Serial, firmware: info.Firmware}
	if len(weakTypes) == 0 || scope == r.lastCleanWeakScan {
		return 0, nil
	}

	// A scan that finds nothing is conclusive only if this node's state has caught up with the
	// cluster's. Check that before reading the view. In the other order, the node could catch up
	// between the two calls, and the scan of an incomplete view would count as conclusive.
	isCaughtUp := !r.node.StateMayBeIncomplete()
	weak := findUnmarkedWeakVersions(r.node.View(), info.Serial, weakTypes)
	if isCaughtUp && len(weak) == 0 {
		r.lastCleanWeakScan = scope // this release generates no weak keys, so none will appear later
	}

	reason := fmt.Sprintf("it was made in %s %.64s with firmware %.32s, whose keys of this type can be guessed",
		info.Kind, info.Serial, info.Firmware)
	for batch := range slices.Chunk(weak, fsm.MaxBatchItems) {
		proposeCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposeCtx,
			&fsm.KeyWeak{Node: r.node.ID(), Serial: info.Serial, Items: batch, Reason: reason})
		cancel()
		if err != nil {
			return time.Second, err
		}
		r.node.Logger().Error(
			"upkeep: found weak keys that can be guessed and must be replaced; the cluster's status lists them",
			"versions", len(batch), "reason", reason)
	}
	return 0, nil
}

// findUnmarkedWeakVersions returns the versions of weakTypes that the device with the given serial number
// has generated, except those that are destroyed or already marked as weak.
func findUnmarkedWeakVersions(view *fsm.View, serial string, weakTypes []hsm.KeyType) (weak []fsm.VersionRef) {
	for version := range view.AllVersions(fsm.VersionRef{} /* from the start */) {
		generatedHere := version.Imported == nil && version.Material.Serial == serial
		alreadyMarked := version.Weak != ""
		if !generatedHere || alreadyMarked || !version.State.Live() {
			continue
		}
		if key, ok := view.KeyByID(version.Key); ok && slices.Contains(weakTypes, key.Type) {
			weak = append(weak, version.Ref())
		}
	}
	return weak
}
