package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ReplaceDevice opens the ceremony that provisions the blank device of a member with the DKEK, and approves it.
func (v *Verbs) ReplaceDevice(ctx context.Context, q api.ReplaceRequest) (api.Ceremony, error) {
	var target, replaced api.Endpoint
	c, err := v.open(ctx, func(fsm.OperatorSet) (_ intent, err error) {
		if target, err = v.Member(q.Node); err != nil {
			return intent{}, err
		}
		if q.Replaces != "" {
			if replaced, err = v.Member(q.Replaces); err != nil {
				return intent{}, err
			}
		}
		for _, text := range describe.FormerDevices(v.Traced(ctx), v.Client, target) {
			v.Say("%s", text)
		}
		v.warnOfLowered(ctx, (*safety.Projection).Fill, target.ID)
		q.Node, q.Replaces = target.ID, replaced.ID
		check := func(o *fsm.Open) error {
			return cmp.Or(verify.Recipients(o, target), verify.Successor(o, v.Trust.Members(), replaced))
		}
		repeats := func(o *fsm.Open) error {
			now, err := v.Client.DKEKStatus(v.Traced(ctx))
			r := now.Rekey
			needsFormer := r != nil && r.Step == api.RekeyRewrap && r.NotRewrapped+r.FormerBlobs > 0
			if needsFormer && !q.NewDKEK && q.Replaces == "" {
				now.KCV = r.FormerKCV
			}
			return cmp.Or(err, verify.Equal("DKEK", o.Source.KCV.String(), now.KCV))
		}
		send := sending(v.Client.DeviceReplace, q)
		return intent{
			kind: fsm.CeremonyProvision, terms: q.CeremonyTerms, acceptOutage: q.AcceptOutage,
			send: send, check: check, repeats: repeats,
		}, nil
	})
	if replaced.ID == "" {
		return c, err
	}
	if c.ID == "" && (errors.Is(err, &api.Error{Code: api.CodeWrongState}) ||
		errors.Is(err, &api.Error{Code: api.CodeNotFound})) {
		c, err = v.resumeReplacement(ctx, target, replaced, err)
	}
	if err == nil {
		v.Say("the device of %s still has the DKEK, which no reshare changes: wipe or destroy it", replaced.Name)
	}
	return c, err
}

// resumeReplacement returns the caller's finished provision, if the device still has the DKEK and the successor has
// dropped the old share or may yet do so. If there is nothing to resume, it returns the node's refusal.
func (v *Verbs) resumeReplacement(
	ctx context.Context, target, replaced api.Endpoint, refusal error,
) (none api.Ceremony, _ error) {
	c, successor, err := v.findReplacement(ctx, target, replaced)
	if err != nil || c.ID == "" {
		return none, cmp.Or(err, refusal)
	}
	v.awaitReports(ctx, c)
	st, err := v.Client.ClusterStatus(v.Traced(ctx))
	hasDKEK := slices.ContainsFunc(st.Devices, func(d api.Device) bool {
		return d.Node == target.ID && !d.Silent && d.State == "ready" && d.KCV == st.DKEK.KCV
	})
	holds := slices.ContainsFunc(st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == replaced.ID })
	pending := !wire.HasEnded(successor) && (successor.ID != "" || time.Now().Before(c.ExpiresAt))
	switch {
	case err != nil || !hasDKEK:
		return none, cmp.Or(err, refusal)
	case holds && !pending:
		return none, hints.With("reshare among the others: nodectl dkek reshare --holder NODE ...", &api.Error{
			Code:    api.CodeWrongState,
			Message: fmt.Sprintf("the device of %s is filled, but %s still holds a share", target.Name, replaced.Name),
		})
	case !pending && successor.State != api.CeremonyDone: // another reshare has dropped it
		return none, refusal
	}
	v.Say("ceremony %s, which you opened before, has filled the device of %s", c.ID, target.Name)
	return c, nil
}

// findReplacement returns the caller's newest finished provision of target in place of replaced, and its successor.
// Each is zero if there is none.
func (v *Verbs) findReplacement(
	ctx context.Context, target, replaced api.Endpoint,
) (provision, successor api.Ceremony, _ error) {
	set, err := v.PinnedOperators(ctx)
	if err != nil {
		return provision, successor, err
	}
	_, own, err := v.Signer(ctx)
	if err != nil {
		return provision, successor, err
	}
	list, err := v.Client.CeremonyList(v.Traced(ctx), api.CeremonyListQuery{Limit: api.MaxPage})
	for _, listed := range list.Ceremonies {
		if listed.Kind != fsm.CeremonyProvision.String() || listed.State != api.CeremonyDone {
			continue
		}
		c, err := v.Client.CeremonyShow(v.Traced(ctx), api.CeremonyQuery{ID: listed.ID})
		if err != nil {
			return provision, successor, err
		}
		o, err := fsm.ParseOpen(c.Open)
		if err == nil && o.Successor != nil && o.Successor.Replaced.String() == replaced.ID &&
			verify.Recipients(o, target) == nil && o.Asker(set).String() == own {
			provision = c
			break
		}
	}
	if provision.Successor != "" {
		successor, err = v.Client.CeremonyShow(v.Traced(ctx), api.CeremonyQuery{ID: provision.Successor})
	}
	return provision, successor, err
}

const defaultSample = 10 // see [api.DrillRequest]

// Drill opens the ceremony that verifies the shares and a sample of the wrapped keys on a scratch device, and
// approves it.
func (v *Verbs) Drill(ctx context.Context, q api.DrillRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(*fsm.Open) error { return nil } // any member may be chosen
		if q.Node != "" {
			target, err := v.Member(q.Node)
			if err != nil {
				return intent{}, err
			}
			q.Node, check = target.ID, func(o *fsm.Open) error { return verify.Recipients(o, target) }
		}
		repeats := func(o *fsm.Open) error {
			now, err := v.Client.DKEKStatus(v.Traced(ctx))
			if !q.InForce {
				now.Epoch = cmp.Or(now.Unproven, now.Epoch)
			}
			if recipients, _ := trust.RecipientsOf(o); err == nil && q.Node == "" { // verifyOpen has read them
				err = v.checkAnsweringNode(ctx, recipients[0].Node.Node)
			}
			return cmp.Or(err, verify.Equal("epoch", o.Source.Epoch, now.Epoch),
				verify.Equal("sample", o.Sample, cmp.Or(q.Sample, defaultSample)))
		}
		send := sending(v.Client.DKEKDrill, q)
		return intent{kind: fsm.CeremonyDrill, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}
