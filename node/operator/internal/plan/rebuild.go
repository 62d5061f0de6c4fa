package plan

import (
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// This file defines the steps of a rebuild, which creates a new cluster from a backup and the escrow. Each Describe
// method returns the step's [Facts]: the texts that approvers review, and how the step is approved and verified.

// Import is the step that imports the keys of the author's backup. Approvers verify the result before they sign the
// [Resume] step.
type Import struct {
	Backup   string    `json:"backup"`   // the backup's hash
	Made     time.Time `json:"made"`     // when the backup was created
	Versions int       `json:"versions"` // the number of key versions to import
	Digest   string    `json:"digest"`   // the digest of the key versions; see verify.KeyVersionSet

	// Unsigned records that the approvers accept a backup that no member has signed.
	Unsigned bool `json:"unsigned,omitempty"`

	// Records is nil in a stored plan that release 0.5.0 wrote.
	Records *Records `json:"records,omitempty"`
}

// Records counts the records that the new cluster inherits from the backup. They preserve what the old cluster has
// destroyed or removed, and who else has the DKEK. See [fsm.InheritedRecord].
type Records struct {
	Digest    string `json:"digest"`    // see [fsm.Inheritance]
	Destroyed int    `json:"destroyed"` // destroyed key versions
	Clients   int    `json:"clients"`   // clients that were removed or are left out
	Keys      int    `json:"keys"`      // keys of removed operators and members
	Devices   int    `json:"devices"`   // devices of past and current members
	Files     int    `json:"files"`     // escrows and exports
}

// addFacts adds the records to the facts of their step, or a warning if r is nil.
func (r *Records) addFacts(facts *Facts) {
	if r == nil {
		facts.Warnings = append(facts.Warnings, "the new cluster will forget destroyed keys, removed clients and "+
			"operators, and who else has the DKEK. To keep these records, cancel this plan and create a new one")
		return
	}
	summary := fmt.Sprintf("records carried over: %s, %s, %s, %s, %s, and who authorised each client",
		words.Count(r.Destroyed, "destroyed key version"), words.Count(r.Clients, "removed client"),
		words.Count(r.Keys, "removed operator or node key"), words.Count(r.Devices, "previous device"),
		words.Count(r.Files, "escrow or export", "escrows and exports"))
	facts.Details = append(facts.Details, summary, "digest of the records: "+r.Digest)
}

func (s *Import) Describe(step *Step) (Facts, error) {
	age := max(step.Plan.Doc.Created.Sub(s.Made), 0).Round(time.Second)
	if age > time.Hour {
		age = age.Round(time.Hour)
	}
	headline := fmt.Sprintf("the backup is %s old (%s): any key created since then will be missing, and "+
		"anything revoked since then will work again, so use the newest backup",
		words.Duration(age), words.Time(s.Made))
	facts := Facts{
		Text:    "import " + words.Count(s.Versions, "key version") + " from the backup",
		Details: []string{"hash of the backup: " + s.Backup, "digest of the keys: " + s.Digest},
		Warnings: []string{headline, "the keys will count as imported, so until a key is rotated, one operator can " +
			"add a version to it, unless dual control or a rule applies (command version 14)"},
		Headline: headline, Evidence: ByAuthor,
	}
	if s.Unsigned {
		facts.Headline = "you are accepting an UNSIGNED backup: anyone with write access to the snapshot could have " +
			"removed or replaced approval rules, and changed the clients, policy, thresholds, key names, " +
			"certificates and records of removals"
		facts.Warnings = append(facts.Warnings, facts.Headline)
	}
	s.Records.addFacts(&facts)
	return facts, nil
}

// Resume is the step that completes a rebuild and sets the policy. Keys can be used from then on.
type Resume struct {
	Policy api.Policy `json:"policy"`
}

// Request returns the policy in the form that ends the rebuild.
func (s *Resume) Request() api.Policy {
	policy := s.Policy
	policy.Rebuilding = new(false)
	return policy
}

// OperatorsAfter returns set unchanged. It implements [governingStep], because a change of the policy creates the next
// numbered operator set even if the operators stay the same.
func (s *Resume) OperatorsAfter(set fsm.OperatorSet) fsm.OperatorSet { return set }

func (s *Resume) Describe(step *Step) (Facts, error) {
	facts := Facts{
		Text: "end the rebuild, and set the policy",
		Details: []string{
			describe.Policy(s.Policy), "each approver first compares all keys and clients with the plan",
		},
		Pauses:   "no key can be used or created until the rebuild ends",
		Ceremony: fsm.CeremonyOperatorChange, RequestFields: []string{"Proposal"},
	}
	if describe.DisablesRequireAudit(s.Policy) {
		facts.Warnings = []string{review.RequireAuditOffWarning}
	}
	followsImport := FindTerms[*Import](step.Plan.Steps[:step.Index]) != nil
	// The plan must leave Policy.Rebuilding unset, because [Resume.Request] sets it to false.
	if !followsImport || s.Policy.Rebuilding != nil {
		return facts, errors.New("malformed plan: the import of a backup must come first, " +
			"and the policy must end the rebuild")
	}
	return facts, nil
}

// FindTerms returns the terms of the first step whose terms have the type T, or nil if there is none.
func FindTerms[T Terms](steps []*Step) (none T) {
	for _, step := range steps {
		if s, ok := step.Terms.(T); ok {
			return s
		}
	}
	return none
}
