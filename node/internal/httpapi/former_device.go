package httpapi

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func retireDevice(ctx context.Context, r *request, q *api.RetireRequest) (api.Ack, error) {
	if err := r.node.AwaitVersion(ctx, fsm.KindDeviceRetire, "retiring a device"); err != nil {
		return api.Ack{}, err
	}
	if err := r.change(ctx, &fsm.DeviceRetire{Serial: q.Serial, Index: q.Index, Lost: q.Lost, Reason: q.Reason}); err != nil {
		return api.Ack{}, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

func formerDevices(view *fsm.View) (all []api.FormerDevice) {
	for d := range view.FormerDevices() {
		wire := api.FormerDevice{
			Serial: d.Serial, Kind: d.Kind, Name: d.Name, KCV: d.KCV.String(), Left: local.LogTime(d.Time), Index: d.Index, Open: d.Open, Lost: d.Lost,
		}
		if d.Serial != "" {
			wire.Node = d.Node.String()
		}
		all = append(all, wire)
	}
	return all
}

// formerWarnings warns of devices that left with the DKEK. A lost one is a weakness: nothing can be done about it in this cluster.
func formerWarnings(w *warnings, devices []api.FormerDevice) {
	for _, d := range devices {
		what := fmt.Sprintf("device %s %s, which %s had,", d.Kind, d.Serial, d.Name)
		if d.Serial == "" {
			what = "a device that the list had no room for"
			w.add(api.TopicFormerDevice, d.Open > 0, "%s left with the DKEK, and the list had no room: see \"device unlisted\" in nodectl audit. For each, %s",
				words.Count(int(d.Open), "more device"), hints.Retire(hints.Unlisted))
		} else {
			w.add(api.TopicFormerDevice, d.Open > 0, "%s still has the DKEK: %s", what, hints.Retire(d.Serial))
		}
		w.add(api.TopicWeakness, d.Lost != "", "%s is lost with the DKEK %s (%s): only a new cluster with new keys ends that, see docs/stolen.md",
			what, d.KCV, d.Lost)
	}
}
