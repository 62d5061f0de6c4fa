package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ReplaceDevice opens and approves the ceremony that provisions a member's blank device with the DKEK. If q.Replaces
// names a member, the ceremony has a successor: a reshare that invalidates that member's share.
func (v *Verbs) ReplaceDevice(ctx context.Context, q api.ReplaceRequest) (api.Ceremony, error) {
	var target, replaced api.Endpoint
	c, err := v.open(ctx, func(fsm.OperatorSet) (_ intent, err error) {
		if target, err = v.FindMember(q.Node); err != nil {
			return intent{}, err
		}
		if q.Replaces != "" {
			if replaced, err = v.FindMember(q.Replaces); err != nil {
				return intent{}, err
			}
		}
		for _, text := range describe.FormerDevices(v.WithTrace(ctx), v.Client, target) {
			v.Infof("%s", text)
		}
		v.warnOfLoweredProtections(ctx, (*safety.Projection).Provision, target.ID)
		q.Node, q.Replaces = target.ID, replaced.ID
		check := func(o *fsm.CeremonyRequest) error {
			return cmp.Or(verify.Recipients(o, target), verify.SuccessorReshare(o, v.Trust.Members(), replaced))
		}
		checkReuse := func(o *fsm.CeremonyRequest) error {
			status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
			// Until the keys are rewrapped, a device needs the former DKEK to load them, so a node chooses that DKEK.
			wantKCV, r := status.KCV, status.Rekey
			needsFormer := r != nil && r.Step == api.RekeyRewrap && r.NotRewrapped+r.FormerBlobs > 0
			if needsFormer && !q.NewDKEK && q.Replaces == "" {
				wantKCV = r.FormerKCV
			}
			return cmp.Or(err, verify.Equal("DKEK", o.Source.KCV.String(), wantKCV))
		}
		send := bindRequest(v.Client.DeviceReplace, q)
		return intent{
			kind: fsm.CeremonyProvision, terms: q.CeremonyTerms, acceptOutage: q.AcceptOutage,
			send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
	if replaced.ID == "" { // no member is replaced, so no reshare follows
		return c, err
	}

	// The node may have refused because an earlier call has already provisioned the device.
	if c.ID == "" && (errors.Is(err, &api.Error{Code: api.CodeWrongState}) ||
		errors.Is(err, &api.Error{Code: api.CodeNotFound})) {
		c, err = v.resumeReplacement(ctx, target, replaced, err)
	}
	if err == nil {
		st, _ := v.Client.ClusterStatus(v.WithTrace(ctx)) // after an error, the advice below is generic
		old := wire.MemberDevice(st, replaced.ID)
		v.Infof("the device of %s still has the DKEK, which no reshare changes: %swipe or destroy it",
			replaced.Name, hints.BeforeWiping(old.Kind, old.OnlyCopies))
	}
	return c, err
}

// resumeReplacement returns the provision that the caller completed earlier, if target's device still has the DKEK and
// the successor reshare has completed or still can. If there is nothing to resume, it returns sendErr, the node's
// refusal to open a new provision, unless it has a more specific error.
func (v *Verbs) resumeReplacement(
	ctx context.Context, target, replaced api.Endpoint, sendErr error,
) (none api.Ceremony, _ error) {
	c, successor, err := v.findReplacement(ctx, target, replaced)
	if err != nil || c.ID == "" {
		return none, cmp.Or(err, sendErr)
	}
	v.awaitReports(ctx, c)
	st, err := v.Client.ClusterStatus(v.WithTrace(ctx))
	hasDKEK := slices.ContainsFunc(st.Devices, func(d api.Device) bool {
		return d.Node == target.ID && !d.Silent && d.State == "ready" && d.KCV == st.DKEK.KCV
	})
	stillHolder := slices.ContainsFunc(st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == replaced.ID })
	// The reshare is under way, or a node can still open it.
	pending := !wire.HasEnded(successor) && (successor.ID != "" || time.Now().Before(c.ExpiresAt))
	switch {
	case err != nil || !hasDKEK:
		return none, cmp.Or(err, sendErr)
	case stillHolder && !pending:
		return none, hints.Wrap("reshare among the others: nodectl dkek reshare --holder NODE ...", &api.Error{
			Code:    api.CodeWrongState,
			Message: fmt.Sprintf("the device of %s is filled, but %s still holds a share", target.Name, replaced.Name),
		})
	case !pending && successor.State != api.CeremonyDone: // a different reshare invalidated the old share
		return none, sendErr
	}
	v.Infof("ceremony %s, which you opened before, has filled the device of %s", c.ID, target.Name)
	return c, nil
}

// findReplacement returns the caller's most recent completed provision in which target took over from replaced, and
// its successor reshare. Each result is zero if there is no such ceremony.
func (v *Verbs) findReplacement(
	ctx context.Context, target, replaced api.Endpoint,
) (provision, successor api.Ceremony, _ error) {
	set, err := v.PinnedOperators(ctx)
	if err != nil {
		return provision, successor, err
	}
	_, caller, err := v.Signer(ctx)
	if err != nil {
		return provision, successor, err
	}
	list, err := v.Client.CeremonyList(v.WithTrace(ctx), api.CeremonyListQuery{Limit: api.MaxPage})
	for _, listed := range list.Ceremonies {
		if listed.Kind != fsm.CeremonyProvision.String() || listed.State != api.CeremonyDone {
			continue
		}
		c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: listed.ID})
		if err != nil {
			return provision, successor, err
		}
		o, err := fsm.ParseCeremonyRequest(c.Open)
		dropsReplaced := err == nil && o.Successor != nil && o.Successor.Replaced.String() == replaced.ID
		if dropsReplaced && verify.Recipients(o, target) == nil && o.Requester(set).String() == caller {
			provision = c
			break
		}
	}
	if provision.Successor != "" {
		successor, err = v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: provision.Successor})
	}
	return provision, successor, err
}

// defaultSample is the number of keys that a drill tests by default. See [api.DrillRequest].
const defaultSample = 10

// Drill opens and approves the ceremony that tests the shares and a sample of the wrapped keys on a scratch device.
func (v *Verbs) Drill(ctx context.Context, q api.DrillRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(*fsm.CeremonyRequest) error { return nil } // any member may be chosen
		if q.Node != "" {
			target, err := v.FindMember(q.Node)
			if err != nil {
				return intent{}, err
			}
			q.Node = target.ID
			check = func(o *fsm.CeremonyRequest) error { return verify.Recipients(o, target) }
		}
		checkReuse := func(o *fsm.CeremonyRequest) error {
			status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
			wantEpoch := status.Epoch
			if !q.InForce && status.Unproven != 0 { // by default, unproven shares take priority
				wantEpoch = status.Unproven
			}
			// verifyRequest has already verified the recipients, so the error can be ignored.
			if recipients, _ := trust.VerifiedRecipients(o); err == nil && q.Node == "" {
				err = v.checkRespondingNode(ctx, recipients[0].Node.Node)
			}
			return cmp.Or(err, verify.Equal("epoch", o.Source.Epoch, wantEpoch),
				verify.Equal("sample", o.Sample, cmp.Or(q.Sample, defaultSample)))
		}
		send := bindRequest(v.Client.DKEKDrill, q)
		return intent{
			kind: fsm.CeremonyDrill, terms: q.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// RetireDevice records that a former device, which left the cluster with the DKEK, is wiped, lost or kept. It prompts
// with [session.TopicRetireDevice] first.
func (v *Verbs) RetireDevice(ctx context.Context, q api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	d, err := v.deviceToRetire(ctx, q)
	if err != nil {
		return d, api.Ack{}, err
	}
	if err := v.Approver.Confirm(ctx, session.TopicRetireDevice, describe.DeviceRetirement(d, q)); err != nil {
		return d, api.Ack{}, err
	}
	q.Serial, q.Index = d.Serial, d.Index
	ack, err := v.Client.DeviceRetire(v.WithTrace(ctx), q)
	return d, ack, err
}

// deviceToRetire validates q, and returns the cluster's entry for the former device. If q specifies a key check value
// (KCV), the device does not need an entry, and the result contains at most a serial number.
func (v *Verbs) deviceToRetire(ctx context.Context, q api.RetireRequest) (d api.FormerDevice, err error) {
	if q.Kept { // an older node would only report an unknown field
		st, err := v.Client.ClusterStatus(v.WithTrace(ctx))
		if need := fsm.MinCommandVersion(fsm.KindDeviceKeep); err == nil && st.CommandVersion < need {
			return d, hints.Wrap("upgrade every member, and run nodectl cluster upgrade", &api.Error{
				Code:    api.CodeWrongState,
				Message: fmt.Sprintf("recording a device as kept requires command version %d", need),
			})
		}
	}
	status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
	if err != nil {
		return d, err
	}
	if q.KCV == "" {
		return findFormerDevice(status.FormerDevices, q.Serial, q.Index)
	}

	// The cluster would mistake a mistyped KCV for that of a long-replaced DKEK, and would not warn about the device.
	isFormer := status.Rekey != nil && strings.EqualFold(q.KCV, status.Rekey.FormerKCV)
	if !isFormer && !strings.EqualFold(q.KCV, status.KCV) {
		return d, hints.Wrap("nodectl dkek status shows both; "+
			"for a still older DKEK give the former one, and if in doubt the one in force",
			fmt.Errorf("%s is the check value of neither the DKEK in force nor the former one", q.KCV))
	}
	if q.Serial != hints.UnlistedDevices {
		d.Serial = q.Serial
	}
	return d, nil
}

// findFormerDevice finds an unretired device by its serial number, by SERIAL@INDEX or by its node's name. A non-zero
// index must match too. A member can report any serial number, so an ambiguous name is an error.
func findFormerDevice(all []api.FormerDevice, name string, index uint64) (found api.FormerDevice, err error) {
	var names []string
	for _, d := range all {
		serial := cmp.Or(d.Serial, hints.UnlistedDevices)
		numbered := fmt.Sprintf("%s@%d", serial, d.Index)
		isNodeName := name != "" && (name == d.Name || name+wire.PreviousMemberSuffix == d.Name)
		named := name == serial || name == numbered || isNodeName
		indexMatches := index == 0 || index == d.Index
		awaitsRetirement := d.Open != 0
		if named && awaitsRetirement && indexMatches {
			found, names = d, append(names, numbered)
		}
	}
	switch len(names) {
	case 0:
		return found, hints.Wrap("nodectl cluster status names those that do; "+
			"remove the node or take its device out first; for another lost device, add --kcv",
			fmt.Errorf("no device %q waits to be retired", name))
	case 1:
		return found, nil
	}
	return found, hints.Wrap("name one of "+strings.Join(names, ", "),
		fmt.Errorf("%q fits %d devices", name, len(names)))
}
