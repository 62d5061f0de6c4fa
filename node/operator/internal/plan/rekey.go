package plan

import (
	"cmp"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file defines the steps of a rekey, which replaces the DKEK. In order, they are Deal, Rewrap, a Refill for each
// device, Drop and Retire.
//
// Each type holds the terms (parameters) that the plan's author wrote. Its Describe method validates them and derives
// the step's [Facts]: the texts that approvers review, and the properties that control the step's ceremony.
// Facts.RequestFields names the optional fields that the ceremony request may set.

// RekeyTerms identify a rekey by the key check value (KCV) of the former DKEK, which it replaces.
type RekeyTerms struct {
	Former string `json:"former"`
}

func (s RekeyTerms) validate() error { return checkKCV(s.Former) }

// BackupName returns the file name of the backup that is taken before the rekey. The name does not depend on the
// plan, so that a later plan can find the file.
func (s RekeyTerms) BackupName() string { return "before-rekey-" + s.Former + ".backup" }

// EscrowsNewDKEK reports whether the plan creates an escrow after a step that introduces a new DKEK.
func (p *Plan) EscrowsNewDKEK() bool {
	return slices.ContainsFunc(p.Steps, func(step *Step) bool {
		return step.AfterNewDKEK && step.Ceremony == fsm.CeremonyEscrow
	})
}

// HasSoleMember reports whether the cluster has only one member after the plan.
func (p *Plan) HasSoleMember() bool { return len(WithoutLeavers(p.Doc.Members)) == 1 }

// Deal is the step that generates a new DKEK and deals its shares.
type Deal struct {
	RekeyTerms
	ShareTerms
	// AcceptOutage starts the rekey even if a [Refill] will have to erase the only device that serves a key.
	AcceptOutage bool `json:"accept_outage,omitempty"`
}

func (s *Deal) Describe(step *Step) (Facts, error) {
	facts, holdersErr := s.ShareTerms.facts(step, "generate a new DKEK")
	facts.Details = []string{"the author first writes the backup " + s.BackupName()}
	facts.Irreversible = "the DKEK " + s.Former + " is replaced"
	facts.Pauses = "no key can be created, rotated or imported until devices have the new DKEK"
	facts.NewDKEK = true
	if s.AcceptOutage {
		facts.Details = append(facts.Details, "the rekey starts even if it will make keys temporarily unavailable")
		facts.RequestFields = append(facts.RequestFields, "AcceptOutage")
	}
	kcvErr := verify.Equal("DKEK", s.Former, step.Plan.Doc.KCV) // the step must replace the cluster's DKEK
	return facts, cmp.Or(holdersErr, s.validate(), kcvErr)
}

// Rewrap is the step that wraps every key under the new DKEK.
type Rewrap struct {
	RekeyTerms
	Writer  string `json:"writer"`  // the ID of the member that rewraps the keys
	Checker string `json:"checker"` // the ID of the member that verifies the result; empty with a sole member
}

// HostIDs returns the ID of the writer, followed by that of the checker if there is one.
func (s *Rewrap) HostIDs() []string {
	if s.Checker == "" {
		return []string{s.Writer}
	}
	return []string{s.Writer, s.Checker}
}

func (s *Rewrap) Describe(step *Step) (Facts, error) {
	hosts, err := step.Plan.StayingMembers(s.HostIDs()...)
	if err != nil {
		return Facts{}, err
	}
	names := api.RekeyHosts{Writer: hosts[0].Name}
	if s.Checker != "" {
		names.Checker = hosts[1].Name
	} else if !step.Plan.HasSoleMember() {
		return Facts{}, errors.New("a second member must check the rewrapped keys")
	}
	return Facts{
		Text:     "wrap every key under the new DKEK, at " + describe.RekeyHosts(names),
		SeesDKEK: exposedHosts(hosts), Warnings: []string{review.DescribeRewrapExposure(names)},
		Ceremony: fsm.CeremonyRewrap, RequestFields: []string{"Rewrap"},
	}, s.validate()
}

// Refill is the step that provisions one device with the new DKEK.
type Refill struct {
	RekeyTerms
	Provision
	// AcceptOutage erases the device even if no other device serves its keys in the meantime.
	AcceptOutage bool `json:"accept_outage,omitempty"`
}

func (s *Refill) Describe(step *Step) (Facts, error) {
	facts, memberErr := s.Provision.Describe(step)
	m, _ := step.Plan.Member(s.Node) // memberErr covers an unknown ID
	facts.Text = "load the new DKEK into the device of " + m.Name
	if !devicekind.Named(m.DeviceKind).Software {
		facts.Text = "erase the device of " + m.Name + ", and load the new DKEK and the keys"
		facts.Pauses = "one card or token at a time is out of service while it is erased and reprovisioned"
	}
	if s.AcceptOutage {
		facts.Warnings = []string{"the plan accepts an outage: a key that only one card or token can serve " +
			"is unavailable while that device is erased and reloaded"}
		facts.RequestFields = append(facts.RequestFields, "AcceptOutage")
	}
	return facts, cmp.Or(memberErr, s.validate())
}

// Drop is the step that waits until the leader has deleted the copies of keys that are wrapped under the former DKEK.
type Drop struct{ RekeyTerms }

func (s *Drop) Describe(step *Step) (Facts, error) {
	facts := Facts{Text: "wait until no key is wrapped under the former DKEK any more"}
	// If a member was stolen, the warning is omitted: the thief has the keys even without escrow or share files.
	if !plandoc.RecordsTheft(step.Plan.Doc.Members) {
		facts.Warnings = []string{"old escrow and share files can still decrypt all existing keys from old backups, " +
			"so continue to protect those files"}
	}
	return facts, s.validate()
}

// Retire is the step that erases the shares of the former DKEK, and reshares the current one.
type Retire struct {
	RekeyTerms
	ShareTerms
	// NoCompare omits the comparison with the backup from before the rekey.
	NoCompare bool `json:"no_compare,omitempty"`
}

func (s *Retire) Describe(step *Step) (Facts, error) {
	facts, holdersErr := s.ShareTerms.facts(step,
		"erase the shares of the former DKEK "+s.Former+", and replace those of the current one")
	if s.NoCompare {
		facts.Warnings = append(facts.Warnings,
			"the keys are not compared with a backup from before the rekey, so a missing key goes undetected")
	} else {
		facts.Details = []string{"the author first checks that a new backup has every key version of " + s.BackupName()}
	}
	facts.Irreversible = "backups from before the DKEK was replaced can no longer be restored into this cluster, " +
		"including those of a program that embeds the nodes; key versions destroyed since then are lost"
	facts.RequestFields = append(facts.RequestFields, "Retire")
	return facts, cmp.Or(holdersErr, s.validate())
}
