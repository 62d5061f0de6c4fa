package device

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// weakScanScope is what a search for weak keys was about.
type weakScanScope struct {
	incarnation      uint64
	serial, firmware string
}

// markWeakKeys marks the keys that were made in this node's device, of types that it must not make: an
// older build had it make them. The marks stay in the state when the device is replaced.
func (r *Reconciler) markWeakKeys(ctx context.Context) (time.Duration, error) {
	d, view := r.device, r.node.View()
	cluster, ok := view.Cluster()
	if h := d.health.Load(); !ok || cluster.Version < fsm.MinCommandVersion(fsm.KindKeyWeak) || h == nil || !d.IsReported() {
		return 0, nil
	}
	capabilities, info := d.token.Capabilities(), d.health.Load().Info
	search := weakScanScope{cluster.Incarnation, info.Serial, info.Firmware}
	if len(capabilities.HeldOnly) == 0 || search == r.lastCleanWeakScan {
		return 0, nil
	}
	complete := !r.node.StateMayBeIncomplete()
	view = r.node.View()
	var weak []fsm.VersionRef
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if version.Weak != "" || version.Imported != nil || !version.State.Live() || version.Material.Serial != info.Serial {
			continue
		}
		if key, ok := view.KeyByID(version.Key); ok && slices.Contains(capabilities.HeldOnly, key.Type) {
			weak = append(weak, version.Ref())
		}
	}
	if complete && len(weak) == 0 {
		r.lastCleanWeakScan = search // this build makes none
	}
	reason := fmt.Sprintf("it was made in %s %.64s with firmware %.32s, whose keys of this type can be guessed", info.Kind, info.Serial, info.Firmware)
	for batch := range slices.Chunk(weak, fsm.MaxBatchItems) {
		proposing, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposing, &fsm.KeyWeak{Node: r.node.ID(), Serial: info.Serial, Items: batch, Reason: reason})
		cancel()
		if err != nil {
			return time.Second, err
		}
		r.node.Logger().Error("upkeep: keys that can be guessed must be replaced: nodectl cluster status names them", "versions", len(batch), "reason", reason)
	}
	return 0, nil
}
