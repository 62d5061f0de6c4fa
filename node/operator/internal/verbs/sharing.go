package verbs

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file opens the ceremonies that create, import, reshare, escrow or export the DKEK (device key encryption key).
// A ceremony is a procedure that runs only after enough operators have signed its request.
//
// Each method passes Verbs.open a callback that builds an intent, which describes the ceremony with these functions:
//
//   - send calls a node, which composes the ceremony request.
//   - check compares that request with the caller's parameters, because the node may be malicious.
//   - checkReuse, if set, applies when a repeated command finds the ceremony that it opened earlier. For a parameter
//     that the caller omitted, that ceremony must have the default that a node would choose now.

// CreateDKEK opens and approves the ceremony that generates the DKEK, shares it among all members and provisions their
// devices.
func (v *Verbs) CreateDKEK(ctx context.Context, params api.CreateDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(request *fsm.CeremonyRequest) error {
			return verify.DealingPlan(request, v.Trust.Members(), verify.SharingSpec{MinThreshold: params.Threshold})
		}
		checkReuse := v.exactThresholdCheck(ctx, params.Threshold)
		send := bindRequest(v.Client.DKEKCreate, params)
		return intent{
			kind: fsm.CeremonyCreate, terms: params.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// ImportDKEK opens and approves the ceremony that imports a DKEK from share files.
// params.At lists the nodes at which the files are entered.
func (v *Verbs) ImportDKEK(ctx context.Context, params api.ImportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		kcv, err := dkek.ParseKCV(params.KCV)
		if err != nil {
			return intent{}, session.Invalidf("KCV: %w", err)
		}
		if params.At, err = v.resolveParts(params.At); err != nil {
			return intent{}, err
		}
		check := func(request *fsm.CeremonyRequest) error {
			want := verify.SharingSpec{MinThreshold: params.Threshold, ShareFiles: params.At}
			if err := verify.DealingPlan(request, v.Trust.Members(), want); err != nil {
				return err
			}
			if request.Plan.KCV != kcv {
				return fmt.Errorf("the node proposed a key check value that you did not request: %v", request.Plan.KCV)
			}
			return nil
		}
		checkReuse := v.exactThresholdCheck(ctx, params.Threshold)
		send := bindRequest(v.Client.DKEKImport, params)
		return intent{
			kind: fsm.CeremonyCreate, terms: params.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// Reshare opens and approves the ceremony that replaces all shares with new shares of the same DKEK.
func (v *Verbs) Reshare(ctx context.Context, params api.ReshareRequest) (api.Ceremony, error) {
	if params.Retire != "" {
		return api.Ceremony{}, session.Invalidf(
			"Reshare cannot retire a DKEK; use a ClusterChange with Retire, which compares the backups first")
	}
	return v.reshare(ctx, params)
}

// reshare is like Reshare, but allows params.Retire, the check value of a former DKEK whose shares are to be erased.
func (v *Verbs) reshare(ctx context.Context, params api.ReshareRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.FindMembers(params.Holders)
		if err != nil {
			return intent{}, err
		}
		files, err := v.resolveParts(params.At)
		if err != nil {
			return intent{}, err
		}
		params.Holders, params.At = ids, files
		want := verify.SharingSpec{Holders: holders, MinThreshold: params.Threshold, ShareFiles: files}
		want.Change.RetiredKCV = params.Retire
		check := func(got *fsm.CeremonyRequest) error { return verify.DealingPlan(got, v.Trust.Members(), want) }
		checkReuse := v.exactThresholdCheck(ctx, params.Threshold)
		send := bindRequest(v.Client.DKEKReshare, params)
		return intent{
			kind: fsm.CeremonyReshare, terms: params.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// exactThresholdCheck returns an intent.checkReuse function that requires exactly the given threshold. A threshold of
// 0 means the default that a node would choose now.
func (v *Verbs) exactThresholdCheck(ctx context.Context, threshold int) func(*fsm.CeremonyRequest) error {
	return func(request *fsm.CeremonyRequest) error {
		shown, err := v.Client.PolicyShow(v.WithTrace(ctx))
		if err != nil {
			return err
		}
		current, err := v.Client.DKEKStatus(v.WithTrace(ctx))
		if err != nil {
			return err
		}
		policy, n := fsm.Policy{Threshold: shown.Threshold}, len(request.Plan.Holders)
		byDefault := min(safety.DefaultThreshold(policy, current.Threshold, len(current.Holders), n), n)
		return verify.Equal("threshold", request.Plan.Threshold, cmp.Or(threshold, byDefault))
	}
}

// resolveParts returns a copy of parts, the members at which share files are entered, with IDs in place of names.
func (v *Verbs) resolveParts(parts []api.ImportPart) ([]api.ImportPart, error) {
	var names []string
	for _, part := range parts {
		names = append(names, part.Node)
	}
	_, ids, err := v.FindMembers(names)
	parts = slices.Clone(parts)
	for i, id := range ids {
		parts[i].Node = id
	}
	return parts, err
}

// Escrow opens and approves the ceremony that splits the DKEK into shares for people, encrypted to their public keys.
func (v *Verbs) Escrow(ctx context.Context, params api.EscrowRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		n := len(params.People)
		needsOnePerson := params.Threshold == 1 && (n == 1 || n == 2) // the nodes decide whether the policy allows it
		if !needsOnePerson && (params.Threshold < 2 || params.Threshold > n) {
			return intent{}, session.Invalidf("invalid threshold %d: must be between 2 and the number of people (%d)",
				params.Threshold, n)
		}
		params.People = slices.Clone(params.People)
		for i, p := range params.People {
			// Validate locally: a secret key that was supplied as the recipient by mistake must not reach a node.
			if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
				return intent{}, session.Invalidf("person %d: %w", i+1, err)
			}
			if p.Node != "" { // the node that writes this person's escrow file
				writer, err := v.FindMember(p.Node)
				if err != nil {
					return intent{}, err
				}
				params.People[i].Node = writer.ID
			}
		}
		// If the escrow is a step of a plan, the plan's review includes these warnings, and WarnIfUnseen does nothing.
		v.Approver.WarnIfUnseen(func() []string {
			d, _ := v.Client.DKEKStatus(v.WithTrace(ctx)) // a warning must not make the command fail
			return review.RemovedOperatorWarnings(d, params.People)
		})
		check := func(request *fsm.CeremonyRequest) error { return verify.Escrow(request.Escrow, params) }
		// By default, a person's escrow file is written by the node that receives the request. For each person without
		// a Node, an earlier ceremony must therefore name the node that the client is connected to now.
		checkReuse := func(request *fsm.CeremonyRequest) (err error) {
			for _, p := range params.People {
				if got, _ := request.Escrow.Person(p.Name); err == nil && p.Node == "" {
					err = v.checkRespondingNode(ctx, got.Writer)
				}
			}
			return err
		}
		send := bindRequest(v.Client.DKEKEscrow, params)
		return intent{
			kind: fsm.CeremonyEscrow, terms: params.CeremonyTerms, allowCollection: params.AllowCollection,
			send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// ExportDKEK opens and approves the ceremony that exports the DKEK as share files.
func (v *Verbs) ExportDKEK(ctx context.Context, params api.ExportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.FindMembers(params.Holders)
		if err != nil {
			return intent{}, err
		}
		params.Holders = ids
		check := func(request *fsm.CeremonyRequest) error { return verify.ExportHolders(request, holders) }
		send := bindRequest(v.Client.DKEKExport, params)
		return intent{kind: fsm.CeremonyExport, terms: params.CeremonyTerms, send: send, check: check}, nil
	})
}
