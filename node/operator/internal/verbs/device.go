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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// ReplaceDevice and Drill each open a ceremony: a procedure that runs once enough operators have signed its request.
// A node composes that request, and may be malicious. Both commands therefore pass Verbs.open an [intent], which
// describes the wanted ceremony with three functions:
//
//   - send calls the node to open the ceremony.
//   - check compares the node's ceremony request with the caller's parameters, before the caller signs it.
//   - checkReuse decides whether a repeated command can reuse the ceremony that it opened before. That ceremony
//     must have the defaults that a node would choose now.

// ReplaceDevice opens and approves the ceremony that provisions a member's blank device with the DKEK. If
// params.Replaces names a member, the ceremony has a successor: a reshare that invalidates that member's share.
func (v *Verbs) ReplaceDevice(ctx context.Context, params api.ReplaceRequest) (api.Ceremony, error) {
	var target, replaced api.Endpoint
	c, err := v.open(ctx, func(fsm.OperatorSet) (_ intent, err error) {
		if target, err = v.FindMember(params.Node); err != nil {
			return intent{}, err
		}
		if params.Replaces != "" {
			if replaced, err = v.FindMember(params.Replaces); err != nil {
				return intent{}, err
			}
		}
		for _, text := range describe.FormerDevices(v.WithTrace(ctx), v.Client, target) {
			v.Infof("%s", text)
		}
		// Simulate the provision, and warn if the cluster would lose a safeguard through it.
		v.warnOfLoweredProtections(ctx, (*safety.Projection).Provision, target.ID)
		params.Node, params.Replaces = target.ID, replaced.ID
		check := func(got *fsm.CeremonyRequest) error {
			return cmp.Or(verify.Recipients(got, target), verify.SuccessorReshare(got, v.Trust.Members(), replaced))
		}
		checkReuse := func(request *fsm.CeremonyRequest) error {
			status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
			// Work out which DKEK a node would provision now, by its key check value (KCV). That is normally the
			// current DKEK. During a rekey's rewrap step it is the former one, so that the device can load the keys
			// that are still wrapped under it. Setting NewDKEK or Replaces selects the current DKEK even then.
			wantKCV, rekey := status.KCV, status.Rekey
			// NotRewrapped counts the key versions under the former DKEK alone, and FormerBlobs those under both.
			needsFormer := rekey != nil && rekey.Step == api.RekeyRewrap && rekey.NotRewrapped+rekey.FormerBlobs > 0
			if needsFormer && !params.NewDKEK && params.Replaces == "" {
				wantKCV = rekey.FormerKCV
			}
			return cmp.Or(err, verify.Equal("DKEK", request.Source.KCV.String(), wantKCV))
		}
		send := bindRequest(v.Client.DeviceReplace, params)
		return intent{
			kind: fsm.CeremonyProvision, terms: params.CeremonyTerms, acceptOutage: params.AcceptOutage,
			send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
	if replaced.ID == "" { // no member is replaced, so no reshare follows
		return c, err
	}

	// The node may have refused because an earlier call has already provisioned the device.
	refused := errors.Is(err, &api.Error{Code: api.CodeWrongState}) ||
		errors.Is(err, &api.Error{Code: api.CodeNotFound})
	if c.ID == "" && refused {
		c, err = v.resumeReplacement(ctx, target, replaced, err)
	}
	if err != nil {
		return c, err
	}
	status, _ := v.Client.ClusterStatus(v.WithTrace(ctx)) // after an error, the advice below is generic
	old := wire.MemberDevice(status, replaced.ID)
	after := safety.NewProjection(status)
	after.Provision(target.ID)
	after.Wipe(replaced.ID)
	advice := cmp.Or(after.KeepDevicesAdvice(), hints.BeforeWiping(old.Kind, old.OnlyCopies)+"wipe or destroy it")
	v.Infof("the device of %s still contains the DKEK, even after a reshare: %s", replaced.Name, advice)
	return c, nil
}

// resumeReplacement handles a repeated ReplaceDevice after the node has refused, with sendErr, to open a new provision.
// It returns the provision that the caller completed earlier, if target's device still has the DKEK and the successor
// reshare has completed or still can. Otherwise it returns sendErr or a more specific error.
func (v *Verbs) resumeReplacement(
	ctx context.Context, target, replaced api.Endpoint, sendErr error,
) (none api.Ceremony, _ error) {
	c, successor, err := v.findReplacement(ctx, target, replaced)
	if err != nil || c.ID == "" {
		return none, cmp.Or(err, sendErr)
	}
	v.awaitReports(ctx, c)
	st, err := v.Client.ClusterStatus(v.WithTrace(ctx))
	// A device is Silent if its node is not responding, in which case State and KCV may be stale.
	hasDKEK := slices.ContainsFunc(st.Devices, func(d api.Device) bool {
		return d.Node == target.ID && !d.Silent && d.State == "ready" && d.KCV == st.DKEK.KCV
	})
	stillHolder := slices.ContainsFunc(st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == replaced.ID })
	// The reshare is pending if it is under way, or if it has not been opened yet (it has no ID) and the provision
	// has not expired, so that a node can still open it.
	pending := !wire.HasEnded(successor) && (successor.ID != "" || time.Now().Before(c.ExpiresAt))
	switch {
	case err != nil || !hasDKEK:
		return none, cmp.Or(err, sendErr)
	case stillHolder && !pending:
		return none, cause.ReplacedNodeHolds.Wrap(&api.Error{
			Code: api.CodeWrongState,
			Message: fmt.Sprintf("the device of %s is provisioned, but the replaced node %s still holds a DKEK share",
				target.Name, replaced.Name),
		})
	case !pending && successor.State != api.CeremonyDone: // a different reshare invalidated the old share
		return none, sendErr
	}
	v.Infof("ceremony %s, which you opened earlier, has already provisioned the device of %s", c.ID, target.Name)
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
		request, err := fsm.ParseCeremonyRequest(c.Open)
		dropsReplaced := err == nil && request.Successor != nil && request.Successor.Replaced.String() == replaced.ID
		if dropsReplaced && verify.Recipients(request, target) == nil && request.Requester(set).String() == caller {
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
func (v *Verbs) Drill(ctx context.Context, params api.DrillRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(*fsm.CeremonyRequest) error { return nil } // any member may be chosen
		if params.Node != "" {
			target, err := v.FindMember(params.Node)
			if err != nil {
				return intent{}, err
			}
			params.Node = target.ID
			check = func(request *fsm.CeremonyRequest) error { return verify.Recipients(request, target) }
		}
		checkReuse := func(request *fsm.CeremonyRequest) error {
			status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
			wantEpoch := status.Epoch
			// A drill tests the staged sharing, whose epoch is status.Unproven, if there is one. InForce selects the
			// current sharing instead.
			if !params.InForce && status.Unproven != 0 {
				wantEpoch = status.Unproven
			}
			// Without params.Node, a new drill would run on the node that responds to this client. The earlier
			// drill must have that node as its recipient too. The error of VerifiedRecipients can be ignored,
			// because verifyRequest has already verified the recipients.
			if recipients, _ := trust.VerifiedRecipients(request); err == nil && params.Node == "" {
				err = v.checkRespondingNode(ctx, recipients[0].Node.Node)
			}
			return cmp.Or(err, verify.Equal("epoch", request.Source.Epoch, wantEpoch),
				verify.Equal("sample", request.Sample, cmp.Or(params.Sample, defaultSample)))
		}
		send := bindRequest(v.Client.DKEKDrill, params)
		return intent{
			kind: fsm.CeremonyDrill, terms: params.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// RetireDevice records that a former device, which left the cluster with the DKEK, is wiped, lost or kept. It prompts
// with [session.TopicRetireDevice] first.
func (v *Verbs) RetireDevice(ctx context.Context, params api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	d, err := v.deviceToRetire(ctx, params)
	if err != nil {
		return d, api.Ack{}, err
	}
	if err := v.AskToConfirm(ctx, session.TopicRetireDevice, describe.DeviceRetirement(d, params)); err != nil {
		return d, api.Ack{}, err
	}
	params.Serial, params.Index = d.Serial, d.Index
	ack, err := v.Client.DeviceRetire(v.WithTrace(ctx), params)
	return d, ack, err
}

// deviceToRetire validates params, and returns the cluster's entry for the former device.
//
// To record a lost device of which the cluster has no entry, the operator specifies the key check value (KCV) of the
// device's DKEK. The result then contains at most a serial number.
func (v *Verbs) deviceToRetire(ctx context.Context, params api.RetireRequest) (d api.FormerDevice, err error) {
	status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
	if err != nil {
		return d, err
	}
	if params.KCV == "" {
		return findFormerDevice(status.FormerDevices, params.Serial, params.Index)
	}

	// Accept only the KCV of the current or the former DKEK, to catch typing errors. The cluster treats an unknown
	// KCV as that of a DKEK that was replaced long ago, and does not warn about such a device.
	isFormer := status.Rekey != nil && strings.EqualFold(params.KCV, status.Rekey.FormerKCV)
	if !isFormer && !strings.EqualFold(params.KCV, status.KCV) {
		return d, cause.KCVUnknown.New("key check value %s matches neither the current DKEK nor the former one",
			params.KCV)
	}
	if params.Serial != hints.UnlistedDevices {
		d.Serial = params.Serial
	}
	return d, nil
}

// findFormerDevice finds an unretired device by its serial number, by SERIAL@INDEX or by its node's name. INDEX is the
// log index at which the device left the cluster. If index is not zero, it must match too. A member can report any
// serial number, so an ambiguous name is an error.
func findFormerDevice(all []api.FormerDevice, name string, index uint64) (found api.FormerDevice, err error) {
	var names []string
	for _, d := range all {
		// The entry without a serial number stands for all devices of which the cluster has only a count.
		// Operators select it with the word "unlisted".
		serial := cmp.Or(d.Serial, hints.UnlistedDevices)
		numbered := fmt.Sprintf("%s@%d", serial, d.Index)
		// A rebuilt cluster appends a suffix to the node names in the entries that it inherits.
		isNodeName := name != "" && (name == d.Name || name+wire.PreviousMemberSuffix == d.Name)
		named := name == serial || name == numbered || isNodeName
		indexMatches := index == 0 || index == d.Index
		awaitsRetirement := d.Open != 0 // Open counts the entry's unretired devices
		if named && awaitsRetirement && indexMatches {
			found, names = d, append(names, numbered)
		}
	}
	switch len(names) {
	case 0:
		return found, cause.NoDeviceToRetire.New("no device %q is waiting to be retired", name)
	case 1:
		return found, nil
	}
	return found, hints.Wrap("specify one of "+strings.Join(names, ", "),
		fmt.Errorf("%q matches %d devices", name, len(names)))
}
