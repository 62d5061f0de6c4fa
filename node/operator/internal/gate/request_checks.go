package gate

import (
	"cmp"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// fieldCheck says what restricts a field of fsm.CeremonyRequest.
type fieldCheck int

const (
	checkedByStep fieldCheck = iota // it must be zero, unless the step lists it in its fields
	checkedByGate                   // the gate compares it with the plan
	checkedByFSM                    // a node chooses it, and a majority must have accepted it into the log
)

// requestFieldChecks has a row for each field of fsm.CeremonyRequest. A field without a row would have to be zero.
var requestFieldChecks = map[string]fieldCheck{
	"Format": checkedByFSM, "Ceremony": checkedByFSM, "Rule": checkedByFSM,

	"Cluster": checkedByGate, "Incarnation": checkedByGate, "Kind": checkedByGate, "Purpose": checkedByGate,
	"Reason": checkedByGate, "Opener": checkedByGate, "Expires": checkedByGate, "Govern": checkedByGate,
	"Source": checkedByGate, "Recipients": checkedByGate,

	"Plan": checkedByStep, "Successor": checkedByStep, "Cites": checkedByStep, "Proposal": checkedByStep,
	"Sample": checkedByStep, "Files": checkedByStep, "Quorum": checkedByStep, "Export": checkedByStep,
	"Escrow": checkedByStep, "Use": checkedByStep, "Change": checkedByStep, "Permit": checkedByStep,
	"Import": checkedByStep, "Retire": checkedByStep, "Rewrap": checkedByStep, "KeyPolicy": checkedByStep,
	"AllowCollection": checkedByStep, "AcceptOutage": checkedByStep, // no step lists these
}

// CheckCommonFields checks the fields of an Open that follow from the plan alone.
func CheckCommonFields(step *plan.Step, o *fsm.CeremonyRequest, skew time.Duration) error {
	if step.Ceremony == 0 || o.Kind != step.Ceremony {
		return fmt.Errorf("the step has no ceremony of the kind %s", o.Kind)
	}
	for field, value := range reflect.ValueOf(*o).Fields() {
		if requestFieldChecks[field.Name] == checkedByStep && !value.IsZero() && !slices.Contains(step.Fields, field.Name) {
			return fmt.Errorf("it has the field %s, which the step does not permit", field.Name)
		}
	}
	doc, set := step.Plan.Doc, step.Operators
	set.Cluster = o.Cluster // checkAgainstClusterFile compares that with the pins
	return cmp.Or(
		verify.Equal("incarnation", o.Incarnation, doc.Incarnation),
		verify.Equal("operator set", o.Govern, set.Ref()),
		verify.Equal("reason", strconv.Quote(o.Reason), strconv.Quote(step.CeremonyTerms().Reason)),
		verify.Equal("requester", o.Requester(set).String(), doc.Author),
		verify.Expiry(o, min(time.Until(doc.Deadline), plan.StepLifetime), skew),
	)
}

// CheckParticipants checks that every node in an Open has its key from the plan, and may take its part.
func CheckParticipants(step *plan.Step, o *fsm.CeremonyRequest) error {
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	receivers, senders := wire.HoldersOf(o), []dkek.Holder{o.Opener}
	if o.Plan != nil {
		senders = append(senders, o.Plan.Dealers...)
	}
	if o.Escrow != nil {
		senders = append(senders, o.Escrow.Plan.Dealers...)
	}
	for _, to := range recipients {
		receivers = append(receivers, to.Node)
		m, _ := step.Plan.Member(to.Node.Node.String())
		// A kind or serial that the plan leaves empty matches any.
		same := cmp.Or(m.DeviceKind, to.DeviceKind) == to.DeviceKind &&
			cmp.Or(m.DeviceSerial, to.DeviceSerial) == to.DeviceSerial
		if !same && (o.Kind == fsm.CeremonyCreate || o.Kind == fsm.CeremonyProvision) {
			return fmt.Errorf("it fills another device at %s: %q", m.Name, to.DeviceKind+" "+to.DeviceSerial)
		}
	}
	for i, node := range slices.Concat(receivers, senders) {
		receives := i < len(receivers)
		switch m, err := step.Plan.Member(node.Node.String()); {
		case err != nil:
			return err
		case m.Fingerprint != node.Fingerprint.String():
			return fmt.Errorf("it names %s with the key %s, which is not the plan's", m.Name, node.Fingerprint)
		case m.Stolen, m.Leaves && receives:
			return fmt.Errorf("%s takes part in it, although the plan removes that member", m.Name)
		}
	}
	return nil
}

// CheckSourceSharing checks that the DKEK and its sharing change only where the plan says so.
func CheckSourceSharing(step *plan.Step, o *fsm.CeremonyRequest) error {
	doc := step.Plan.Doc
	generates := o.Plan != nil && o.Plan.Previous == (dkek.Hash{})
	reshares := o.Plan != nil && !generates
	usesNewDKEK := o.Source.KCV.String() != doc.KCV
	switch {
	case generates != step.NewDKEK:
		return errors.New("only one of the ceremony and the step generates a new DKEK")
	case reshares && (o.Plan.Previous != o.Source.Hash || o.Plan.KCV != o.Source.KCV):
		return errors.New("it deals other shares than it names as its source")
	case o.Source == (fsm.SharingRef{}): // it uses no shares
		return nil
	case usesNewDKEK != step.Rekeyed:
		return fmt.Errorf("it uses the DKEK %s, which is not the one for this step", o.Source.KCV)
	case o.Source.Epoch < doc.Epoch, o.Source.Epoch > doc.Epoch && !step.Reshared:
		return fmt.Errorf("it uses the shares of epoch %d, and the plan starts at epoch %d", o.Source.Epoch, doc.Epoch)
	}
	return nil
}

// NeedsAuthorApproval reports whether a ceremony lacks the author's approval. Without that, a node could open the next step by
// itself, before the author has done what only the author can check.
func NeedsAuthorApproval(step *plan.Step, c api.Ceremony, o *fsm.CeremonyRequest) bool {
	if o.Change != nil && o.Rule != nil && o.Rule.Approvals > 0 {
		return false // the key's present rule decides who approves its change, and may exclude the author
	}
	fingerprint, _ := client.ParseFingerprint(step.Plan.Doc.Author) // the review has found that operator
	author, _ := step.Operators.Find(dkek.Fingerprint(fingerprint))
	return !slices.ContainsFunc(c.Approvals, func(a api.Approval) bool {
		return fsm.VerifyMessage(author.Public, fsm.DomainApproval, c.Open, a.Signature) == nil
	})
}
