package verbs

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// RetireDevice records that a device which left with the DKEK is wiped or lost, after asking [session.TopicRetireDevice].
func (v *Verbs) RetireDevice(ctx context.Context, q api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	d, err := v.deviceToRetire(ctx, q)
	if err != nil {
		return d, api.Ack{}, err
	}
	if err := v.Approver.Confirm(ctx, session.TopicRetireDevice, describe.Retired(d, q.Lost)); err != nil {
		return d, api.Ack{}, err
	}
	q.Serial, q.Index = d.Serial, d.Index
	ack, err := v.Client.DeviceRetire(v.Traced(ctx), q)
	return d, ack, err
}

// deviceToRetire returns the entry of a device. With a check value the device needs none.
func (v *Verbs) deviceToRetire(ctx context.Context, q api.RetireRequest) (d api.FormerDevice, err error) {
	status, err := v.Client.DKEKStatus(v.Traced(ctx))
	if err != nil {
		return d, err
	}
	if q.KCV == "" {
		return findFormerDevice(status.FormerDevices, q.Serial, q.Index)
	}
	// The cluster would take a mistyped value for a DKEK that was replaced long ago, and not warn of the device.
	isFormer := status.Rekey != nil && strings.EqualFold(q.KCV, status.Rekey.FormerKCV)
	if !isFormer && !strings.EqualFold(q.KCV, status.KCV) {
		return d, hints.With("nodectl dkek status shows both; "+
			"for a still older DKEK give the former one, and if in doubt the one in force",
			fmt.Errorf("%s is the check value of neither the DKEK in force nor the former one", q.KCV))
	}
	if q.Serial != hints.Unlisted {
		d.Serial = q.Serial
	}
	return d, nil
}

// findFormerDevice finds a device that is not retired by its serial or its node's name. A member chooses the serials
// that it reports, so a name that fits two entries selects neither.
func findFormerDevice(all []api.FormerDevice, name string, index uint64) (found api.FormerDevice, err error) {
	var names []string
	for _, d := range all {
		serial := cmp.Or(d.Serial, hints.Unlisted)
		numbered := fmt.Sprintf("%s@%d", serial, d.Index)
		named := name == serial || name == numbered || name != "" && name == d.Name
		if named && d.Open != 0 && (index == 0 || index == d.Index) {
			found, names = d, append(names, numbered)
		}
	}
	switch len(names) {
	case 0:
		return found, hints.With("nodectl cluster status names those that do; "+
			"remove the node or take its device out first; for another lost device, add --kcv",
			fmt.Errorf("no device %q waits to be retired", name))
	case 1:
		return found, nil
	}
	return found, hints.With("name one of "+strings.Join(names, ", "),
		fmt.Errorf("%q fits %d devices", name, len(names)))
}
