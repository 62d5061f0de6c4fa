package httpapi

import (
	"cmp"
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

// formerWarnings warns of devices that left with the DKEK, or with a former one. A lost one is a weakness while it opens a live key.
func formerWarnings(w *warnings, view *fsm.View, status *api.Status) {
	for _, d := range status.DKEK.FormerDevices {
		which, heals := "the DKEK", "replace the DKEK and rotate the keys, see docs/stolen.md"
		replaced := status.DKEK.Rekey != nil && d.KCV != status.DKEK.KCV
		if replaced {
			which, heals = "a former DKEK", "with an old backup it gives keys of nodectl key list --older: rotate them, and delete their old versions"
		}
		what := fmt.Sprintf("device %s %s, which %s had,", d.Kind, d.Serial, d.Name)
		if d.Serial == "" {
			what = "a device that the list had no room for"
			w.add(api.TopicFormerDevice, d.Open > 0, "%s left with the DKEK, and the list had no room: see \"device unlisted\" in nodectl audit. For each, %s",
				words.Count(int(d.Open), "more device"), hints.Retire(hints.Unlisted))
		} else {
			w.add(api.TopicFormerDevice, d.Open > 0, "%s still has %s: %s", what, which, hints.Retire(d.Serial))
		}
		w.add(api.TopicWeakness, d.Lost != "" && (!replaced || opensLiveKeys(view, d.KCV, status.DKEK)),
			"%s is lost with %s %s (%s): %s", what, which, d.KCV, d.Lost, heals)
	}
}

// opensLiveKeys reports whether a DKEK that was replaced may have wrapped a live version. One from before the former DKEK has
// wrapped none that was made under the former one. An adopted version may be older than the state says.
func opensLiveKeys(view *fsm.View, kcv string, now api.DKEK) bool {
	for class := range view.Census() {
		born := cmp.Or(class.Born, class.KCV).String()
		if class.State.Live() && born != now.KCV && (born != now.Rekey.FormerKCV || born == kcv || class.Adopted) {
			return true
		}
	}
	return false
}
