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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file has the checks that apply to the ceremony request of every step in an operators' plan.
// An untrusted node wrote the request, and the approver signs it without seeing it. The checks
// compare it with the plan, which the approver has reviewed, and send no requests of their own.
//
// Two kinds of plan appear here: step.Plan is the operators' plan, and req.Plan is the dealing plan
// of a new sharing. step.Plan.Doc is the signed content of the operators' plan.

// A fieldCheck states what restricts the value of a field of [fsm.CeremonyRequest].
type fieldCheck int

const (
	// checkedByStep means that the field must be zero, unless the step permits it. step.RequestFields has
	// the names of the permitted fields, and [CheckStepTerms] compares their values with the step.
	checkedByStep fieldCheck = iota
	// checkedByGate means that this package compares the field with the plan or the cluster file.
	checkedByGate
	// checkedByFSM means that a node chooses the value and the state machine validates it. A request
	// is signed only after a majority of the members has accepted it into the log.
	checkedByFSM
)

// requestFieldChecks classifies every field of [fsm.CeremonyRequest]. A newly added field that is
// missing here defaults to checkedByStep, so a node cannot set it unnoticed.
var requestFieldChecks = map[string]fieldCheck{
	"Format":   checkedByFSM,
	"Ceremony": checkedByFSM,
	"Rule":     checkedByFSM,

	"Cluster":     checkedByGate,
	"Incarnation": checkedByGate,
	"Kind":        checkedByGate,
	"Purpose":     checkedByGate, // a text, of which only the name of the requester is checked
	"Reason":      checkedByGate,
	"Opener":      checkedByGate,
	"Expires":     checkedByGate,
	"Govern":      checkedByGate, // the operator set under which the request is approved
	"Source":      checkedByGate,
	"Recipients":  checkedByGate,
	"NotLost":     checkedByGate,
	"Step":        checkedByGate,

	"Plan":      checkedByStep,
	"Successor": checkedByStep,
	"Cites":     checkedByStep,
	"Proposal":  checkedByStep,
	"Sample":    checkedByStep,
	"Files":     checkedByStep,
	"Quorum":    checkedByStep,
	"Export":    checkedByStep,
	"Escrow":    checkedByStep,
	"Use":       checkedByStep,
	"Change":    checkedByStep,
	"Permit":    checkedByStep,
	"Import":    checkedByStep,
	"Retire":    checkedByStep,
	"Rewrap":    checkedByStep,
	"KeyPolicy": checkedByStep,

	// These two waive safeguards. Only an escrow step permits the first, and only a step that accepts an outage
	// permits the second.
	"AllowCollection": checkedByStep,
	"AcceptOutage":    checkedByStep,
}

// CheckCommonFields checks that req is of the step's ceremony kind and sets no field that the step
// does not permit. It also checks the incarnation, operator set, step, reason, requester and expiry
// time, and that req overrides only those records of lost devices that the plan does. skew is the tolerated
// difference between the local clock and the cluster's.
func CheckCommonFields(step *plan.Step, req *fsm.CeremonyRequest, skew time.Duration) error {
	if step.Ceremony == 0 || req.Kind != step.Ceremony { // 0 means that the step has no ceremony
		return fmt.Errorf("the step does not permit a ceremony of kind %s", req.Kind)
	}
	for field, value := range reflect.ValueOf(*req).Fields() {
		mustBeZero := requestFieldChecks[field.Name] == checkedByStep &&
			!slices.Contains(step.RequestFields, field.Name)
		if mustBeZero && !value.IsZero() {
			return fmt.Errorf("the ceremony sets the field %s, which the step does not permit", field.Name)
		}
	}

	doc := step.Plan.Doc
	if step.Plan.StepForRequest(req) != step {
		return errors.New("the ceremony does not identify the step")
	}
	if req.Escrow != nil && !req.AllowsCollection() {
		return errors.New("the ceremony does not allow the collection of its files, which the step requires")
	}
	for _, serial := range req.NotLostSerials() {
		if !slices.Contains(doc.NotLostSerials(), serial) {
			return fmt.Errorf("the ceremony declares that device %q is not lost, but the plan does not", serial)
		}
	}
	operators := step.Operators // a copy
	// req.Govern refers to an operator set by a value, its Ref, that depends on the cluster ID. The sets in
	// a plan omit that ID, so it is taken from req. That is safe, because Gate.checkAgainstClusterFile
	// checks req.Cluster later.
	operators.Cluster = req.Cluster
	return cmp.Or( // the first error
		verify.Equal("incarnation", req.Incarnation, doc.Incarnation),
		verify.Equal("operator set", req.Govern, operators.Ref()),
		verify.Equal("reason", strconv.Quote(req.Reason), strconv.Quote(step.CeremonyTerms().Reason)),
		verify.Equal("requester", req.Requester(operators).String(), doc.Author),
		verify.Expiry(req, min(time.Until(doc.Deadline), plan.StepTTL), skew),
	)
}

// CheckParticipants checks the nodes that take part in a ceremony: its opener, the dealers, the new
// holders and the recipients of shares. The opener is the member that wrote the request.
//
//   - Each must be a member in the plan, with the node key that the plan has for it.
//   - A member that the plan marks as stolen must not take part at all.
//   - Any other member that the plan removes may open the ceremony or deal, but not receive shares.
//   - A create or provision must load the DKEK into the planned devices, where the plan names them.
func CheckParticipants(step *plan.Step, req *fsm.CeremonyRequest) error {
	recipients, err := trust.VerifiedRecipients(req)
	if err != nil {
		return err
	}
	if req.Kind == fsm.CeremonyCreate || req.Kind == fsm.CeremonyProvision {
		if err := checkPlannedDevices(step.Plan, recipients); err != nil {
			return err
		}
	}

	// receivers are the nodes that get shares: the recipients in this ceremony, and the holders of any new
	// sharing. req may deal that sharing itself, or announce a reshare that is approved along with it.
	receivers := wire.PlannedHolders(req)
	for _, recipient := range recipients {
		receivers = append(receivers, recipient.Node)
	}
	senders := []dkek.Holder{req.Opener}
	if req.Plan != nil {
		senders = append(senders, req.Plan.Dealers...)
	}
	if req.Escrow != nil {
		senders = append(senders, req.Escrow.Plan.Dealers...)
	}

	for i, node := range slices.Concat(receivers, senders) {
		isReceiver := i < len(receivers)
		member, err := step.Plan.Member(node.Node.String())
		switch {
		case err != nil:
			return err
		case member.Fingerprint != node.Fingerprint.String():
			return fmt.Errorf("the ceremony lists member %s with the node key %s, but the plan has a different key",
				member.Name, node.Fingerprint)
		case member.Stolen || (member.Leaves && isReceiver):
			return fmt.Errorf("%s takes part in the ceremony, although the plan removes that member", member.Name)
		}
	}
	return nil
}

// checkPlannedDevices checks that each recipient uses the device that the plan names for it. A kind
// or serial number that the plan leaves empty matches any.
func checkPlannedDevices(p *plan.Plan, recipients []*fsm.RecipientStatement) error {
	for _, recipient := range recipients {
		member, _ := p.Member(recipient.Node.Node.String()) // the caller rejects unknown nodes
		kindMatches := member.DeviceKind == "" || member.DeviceKind == recipient.DeviceKind
		serialMatches := member.DeviceSerial == "" || member.DeviceSerial == recipient.DeviceSerial
		if !kindMatches || !serialMatches {
			return fmt.Errorf("the ceremony provisions a different device on node %s: %q",
				member.Name, recipient.DeviceKind+" "+recipient.DeviceSerial)
		}
	}
	return nil
}

// CheckSourceSharing checks that the DKEK and its sharing change only at the steps where the plan
// changes them. req must introduce a new DKEK if and only if the step does. req.Source, the sharing
// whose shares the ceremony uses or replaces, must be one that the earlier steps can have produced.
func CheckSourceSharing(step *plan.Step, req *fsm.CeremonyRequest) error {
	doc := step.Plan.Doc // doc.KCV and doc.Epoch describe the sharing at the start of the plan
	// Previous is the hash of the sharing from which a new one is dealt. It is zero for a new DKEK.
	dealsNewDKEK := req.Plan != nil && req.Plan.Previous == (dkek.Hash{})
	resharesDKEK := req.Plan != nil && !dealsNewDKEK
	usesNewDKEK := req.Source.KCV.String() != doc.KCV

	switch {
	case dealsNewDKEK != step.NewDKEK:
		return errors.New("the ceremony and the step disagree on whether a new DKEK is generated")
	case resharesDKEK && (req.Plan.Previous != req.Source.Hash || req.Plan.KCV != req.Source.KCV):
		return errors.New("malformed request: the ceremony is inconsistent about which set of DKEK shares it replaces")
	case req.Source == (fsm.SharingRef{}):
		return nil // the ceremony uses no existing shares
	case usesNewDKEK != step.AfterNewDKEK:
		// The DKEK must differ from the initial one if and only if an earlier step introduces a new one.
		return fmt.Errorf("the ceremony uses the wrong DKEK for this step (key check value %s)", req.Source.KCV)
	case req.Source.Epoch < doc.Epoch || (req.Source.Epoch > doc.Epoch && !step.AfterNewSharing):
		// The epoch may have advanced only if an earlier step deals a new sharing.
		return fmt.Errorf("the ceremony uses the wrong set of DKEK shares (epoch %d, but the plan starts at epoch %d)",
			req.Source.Epoch, doc.Epoch)
	}
	return nil
}

// NeedsAuthorApproval reports whether the other approvers must wait for the plan's author to
// approve the ceremony c, whose parsed request is req.
//
// Only the author can verify that certain steps are done, such as the writing of a backup. The author's
// approval of the next ceremony tells the others so. If they did not wait for it, a node could open that
// ceremony itself and have it approved too early.
func NeedsAuthorApproval(step *plan.Step, c api.Ceremony, req *fsm.CeremonyRequest) bool {
	if req.Change != nil && req.Rule != nil && req.Rule.Approvals > 0 {
		// The ceremony changes a key's existing approval rule. That rule determines who approves
		// the change, and it may exclude the author.
		return false
	}
	// These two calls cannot fail: the review of the plan has established that the author is an operator.
	fingerprint, _ := client.ParseFingerprint(step.Plan.Doc.Author)
	author, _ := step.Operators.Find(dkek.Fingerprint(fingerprint))
	// The list of approvals comes from a node, so only a valid signature of the encoded request
	// (c.Open) counts.
	isByAuthor := func(approval api.Approval) bool {
		return fsm.VerifyMessage(author.Public, fsm.DomainApproval, c.Open, approval.Signature) == nil
	}
	return !slices.ContainsFunc(c.Approvals, isByAuthor)
}
