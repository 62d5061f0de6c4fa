package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// CreateDKEK opens the ceremony that generates the DKEK, shares it among all members and provisions their devices,
// and approves it.
func (op *Operator) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(o *fsm.Open) error { return op.checkSharing(o, sharing{threshold: q.Threshold}) }
		repeats := op.sameThreshold(ctx, q.Threshold)
		send := sending(op.client.DKEKCreate, q)
		return intent{kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// ImportDKEK opens the ceremony that imports a DKEK from share files, and approves it. The files are entered
// afterwards, at the members that At names.
func (op *Operator) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		var kcv dkek.KCV // zero: unknown
		var err error
		if q.KCV != "" {
			if kcv, err = dkek.ParseKCV(q.KCV); err != nil {
				return intent{}, invalid("KCV: %w", err)
			}
		}
		if q.At, err = op.resolveParts(q.At); err != nil {
			return intent{}, err
		}
		check := func(o *fsm.Open) error {
			if err := op.checkSharing(o, sharing{threshold: q.Threshold, files: q.At}); err != nil {
				return err
			}
			if o.Plan.KCV != kcv {
				return fmt.Errorf("the node wants the check value %v", o.Plan.KCV)
			}
			return nil
		}
		repeats := op.sameThreshold(ctx, q.Threshold)
		send := sending(op.client.DKEKImport, q)
		return intent{kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// Reshare opens the ceremony that deals new shares of the same DKEK, and approves it.
// To retire the former DKEK, run a [Retire].
func (op *Operator) Reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	if q.Retire != "" {
		return api.Ceremony{}, invalid("only the procedure Retire retires a DKEK, after it has compared the backups")
	}
	return op.reshare(ctx, q)
}

func (op *Operator) reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := op.members(q.Holders)
		if err != nil {
			return intent{}, err
		}
		files, err := op.resolveParts(q.At)
		if err != nil {
			return intent{}, err
		}
		q.Holders, q.At = ids, files
		want := sharing{holders: holders, threshold: q.Threshold, files: files, change: dkekChange{retires: q.Retire}}
		check := func(o *fsm.Open) error { return op.checkSharing(o, want) }
		repeats := op.sameThreshold(ctx, q.Threshold)
		send := sending(op.client.DKEKReshare, q)
		return intent{
			kind: fsm.CeremonyReshare, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats,
		}, nil
	})
}

// sameThreshold returns a check for exactly this threshold. 0 is the least that the policy allows.
func (op *Operator) sameThreshold(ctx context.Context, threshold int) func(*fsm.Open) error {
	return func(o *fsm.Open) error {
		policy, err := op.client.PolicyShow(op.traced(ctx))
		least := fsm.Policy{Threshold: policy.Threshold}.LeastThreshold(len(o.Plan.Holders))
		return cmp.Or(err, checkEqual("threshold", o.Plan.Threshold, cmp.Or(threshold, least)))
	}
}

// resolveParts returns a copy of parts that names members by their IDs.
func (op *Operator) resolveParts(parts []api.ImportPart) ([]api.ImportPart, error) {
	var names []string
	for _, part := range parts {
		names = append(names, part.Node)
	}
	_, ids, err := op.members(names)
	parts = slices.Clone(parts)
	for i, id := range ids {
		parts[i].Node = id
	}
	return parts, err
}

// sharing is the share set that a create or reshare is asked for.
type sharing struct {
	holders   []api.Endpoint   // nil is all members
	threshold int              // the lowest that is accepted; a majority is needed in any case
	files     []api.ImportPart // where share files are entered, by ID
	change    dkekChange
}

// dkekChange is what a reshare does to the DKEK itself. Zero is nothing.
type dkekChange struct {
	replaces bool
	retires  string // the check value of the former DKEK
}

// checkSharing checks the plan of a create or reshare. Without the check a node could have all shares dealt to itself.
func (op *Operator) checkSharing(o *fsm.Open, want sharing) error {
	planned := dkekChange{replaces: o.Plan.Fresh()}
	if o.Retire != (dkek.KCV{}) {
		planned.retires = o.Retire.String()
	}
	if planned != want.change {
		return errors.New("the node would replace or retire the DKEK otherwise than was asked for")
	}
	if want.holders == nil {
		want.holders = op.trust.Members()
	}
	if err := checkHolders(o.Plan.Holders, o.Plan.Threshold, want.holders, want.threshold); err != nil {
		return err
	}
	// A node that supplied share files for a create would know the DKEK. At a reshare they would mark it as imported.
	switch {
	case len(want.files) > 0:
		return op.checkFiles(o, want.files)
	case len(o.Files) == 0:
		return nil
	case o.Kind == fsm.CeremonyReshare:
		return errors.New("the node would take share files instead of the holders' shares")
	}
	return errors.New("the node would import a DKEK, not deal a new one")
}

func checkHolders(got []dkek.Holder, t int, want []api.Endpoint, threshold int) error {
	names := map[string]bool{}
	for _, h := range got {
		names[h.Node.String()] = true
	}
	for _, m := range want {
		if !names[m.ID] {
			return fmt.Errorf("the node leaves %s without a share", m.Name)
		}
	}
	if len(got) != len(want) {
		return fmt.Errorf("the node plans %s, not %d", words.Count(len(got), "holder"), len(want))
	}
	if least := max(threshold, len(got)/2+1); t < least {
		return fmt.Errorf("the node plans the threshold %d: less than %d", t, least)
	}
	return nil
}

// checkFiles checks that exactly these numbers of share files are typed in at these
// members, and none at others.
func (op *Operator) checkFiles(o *fsm.Open, parts []api.ImportPart) error {
	got, files := map[string]int{}, map[string]int{}
	for _, part := range parts {
		files[part.Node] = part.Files
	}
	for i := range o.Files { // as many as dealers: ParseOpen checks that
		got[o.Plan.Dealers[i].Node.String()] = o.Files[i]
	}
	for _, m := range op.trust.Members() {
		if got[m.ID] != files[m.ID] {
			return fmt.Errorf("the node wants %s at %s, not %d", words.Count(got[m.ID], "share file"), m.Name,
				files[m.ID])
		}
	}
	if len(got) != len(files) {
		return errors.New("the node wants share files at other nodes, too")
	}
	return nil
}
