package review

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// kindSpec defines the review of one kind of ceremony, that is, the lines that an approver reads before signing.
// Only purpose is required. The functions may assume that the request's fields for their kind are set, because
// fsm.ParseCeremonyRequest has validated the request.
type kindSpec struct {
	// purpose completes the sentence "Operators are asked to ...".
	purpose string
	// specificPurpose returns a more specific purpose for a request, or "" to use purpose.
	specificPurpose func(*fsm.CeremonyRequest) string
	// summary returns a sentence to use instead of the one built from purpose.
	summary func(req *fsm.CeremonyRequest, requester string) string
	// listPurpose returns the purpose to show in a list of ceremonies, where the request is not available.
	listPurpose func(api.Ceremony) string
	// explainEffects adds the consequences of the ceremony, near the start of the review.
	explainEffects func(*explainer, context.Context)
	// explainTerms adds the parameters that are specific to the kind, near the end of the review.
	explainTerms func(*explainer, context.Context)
	// needsOperators is set if either of those two functions reads explainer.operators.
	needsOperators bool
	// requester returns the fingerprint of the caller that the ceremony would authorise.
	requester func(*fsm.CeremonyRequest) dkek.Fingerprint
	// dropUnpinned prepares a request for explainer.unknownKeys, which flags every fingerprint in it that the
	// approver's cluster file does not pin. Clients and the cluster's keys are never pinned, so dropUnpinned removes
	// their fingerprints. Its argument is a shallow copy, so it must copy any nested value that it changes.
	dropUnpinned func(*fsm.CeremonyRequest)
}

var kinds = map[fsm.CeremonyKind]kindSpec{
	fsm.CeremonyCreate: {
		purpose:         "generate the DKEK and load it into every device",
		specificPurpose: createPurpose,
	},
	fsm.CeremonyProvision: {
		purpose:        "load the DKEK into one device",
		explainEffects: (*explainer).explainProvision,
	},
	fsm.CeremonyReshare: {
		purpose:         "distribute new shares of the same DKEK",
		specificPurpose: resharePurpose,
		explainEffects:  (*explainer).explainReshare,
	},
	fsm.CeremonyOperatorChange: {
		purpose:        "change the operators or the policy",
		explainTerms:   (*explainer).explainProposal,
		needsOperators: true,
	},
	fsm.CeremonyDrill: {
		purpose:      "test the DKEK shares and wrapped keys on a scratch device",
		explainTerms: (*explainer).explainDrill,
	},
	fsm.CeremonyEscrow: {
		purpose:      "distribute shares of the DKEK to people",
		explainTerms: (*explainer).explainEscrow,
	},
	fsm.CeremonyExport: {
		purpose:      "write the DKEK into share files, all of which are needed",
		explainTerms: (*explainer).explainShareFiles,
	},
	fsm.CeremonyKeyImport: {
		purpose:      "import private keys from outside",
		explainTerms: (*explainer).explainImport,
		requester:    func(req *fsm.CeremonyRequest) dkek.Fingerprint { return req.Import.By },
		listPurpose:  func(c api.Ceremony) string { return "import " + c.Key },
		summary: func(req *fsm.CeremonyRequest, _ string) string {
			if releasesShares(req) {
				return "An operator asks to import " + req.Import.Name + ", for which one host gets the DKEK"
			}
			return "An operator asks to import " + req.Import.Name
		},
		dropUnpinned: func(req *fsm.CeremonyRequest) {
			terms := *req.Import
			terms.Policy.Clients = nil
			req.Import = &terms
		},
	},
	fsm.CeremonyKeyExport: {
		purpose:      "export one wrapped key",
		explainTerms: (*explainer).explainExport,
		requester:    func(req *fsm.CeremonyRequest) dkek.Fingerprint { return req.Export.To },
		listPurpose:  func(c api.Ceremony) string { return "export " + c.Key },
	},
	fsm.CeremonyKeyUse: {
		purpose:      "let one caller use or manage a key that requires approvals",
		explainTerms: func(x *explainer, _ context.Context) { x.explainUse(x.request.Use, x.requester) },
		requester:    func(req *fsm.CeremonyRequest) dkek.Fingerprint { return req.Use.By },
		listPurpose: func(c api.Ceremony) string {
			action := fsm.KeyAction(c.Action)
			if action.Verb() == fsm.Manage { // enabling or deleting
				return verbOf(action) + " " + c.Key
			}
			return verbOf(action) + " with " + c.Key
		},
		summary: func(req *fsm.CeremonyRequest, requester string) string {
			return requester + " asks to " + actionText(req.Use)
		},
		dropUnpinned: func(req *fsm.CeremonyRequest) { req.Use = nil },
	},
	fsm.CeremonyKeyRule: {
		purpose:        "change the approval rule of a key",
		explainTerms:   (*explainer).explainRule,
		needsOperators: true,
		listPurpose:    func(c api.Ceremony) string { return "change the approval rule of " + c.Key },
		summary: func(req *fsm.CeremonyRequest, _ string) string {
			if req.Change.Rule.Approvals == 0 {
				return "An operator asks to remove the approval rule of " + req.Change.Name
			}
			return fmt.Sprintf("An operator asks to make key %s require the approval of %s",
				req.Change.Name, req.Change.Rule)
		},
		dropUnpinned: func(req *fsm.CeremonyRequest) {
			change := *req.Change
			change.Rule.Clients = nil
			req.Change = &change
		},
	},
	fsm.CeremonyKeyPolicy: {
		purpose:      "change who may use a key, or its number of copies",
		explainTerms: (*explainer).explainKeyPolicy,
		listPurpose:  func(c api.Ceremony) string { return "change the clients or copies of " + c.Key },
		summary: func(req *fsm.CeremonyRequest, _ string) string {
			return "An operator asks to change the clients or copies of " + req.KeyPolicy.Name
		},
		dropUnpinned: func(req *fsm.CeremonyRequest) { req.KeyPolicy = nil },
	},
	fsm.CeremonyRewrap: {
		purpose:        "let hosts see the former DKEK and the new one, and wrap every key under the new one",
		explainEffects: (*explainer).explainRewrap,
	},
	fsm.CeremonyPermit: {
		purpose:      "let one caller make one change under dual control",
		explainTerms: (*explainer).explainPermit,
		requester:    func(req *fsm.CeremonyRequest) dkek.Fingerprint { return req.Permit.By },
		summary: func(req *fsm.CeremonyRequest, requester string) string {
			return requester + " asks to " + req.Permit.String()
		},
		dropUnpinned: func(req *fsm.CeremonyRequest) { req.Permit = nil },
	},
}

func (k kindSpec) purposeOf(req *fsm.CeremonyRequest) string {
	if k.specificPurpose == nil {
		return k.purpose
	}
	return cmp.Or(k.specificPurpose(req), k.purpose)
}

// summaryOf summarises a ceremony request in one sentence. The reason comes last because it is untrusted text.
func (k kindSpec) summaryOf(req *fsm.CeremonyRequest, requester string) string {
	sentence := "Operators are asked to " + k.purposeOf(req)
	if k.summary != nil {
		sentence = k.summary(req, cmp.Or(requester, "An unknown caller"))
	}
	if req.Reason != "" {
		sentence += ": " + req.Reason
	}
	return strings.Join(strings.Fields(api.OneLine(sentence)), " ")
}

// Purpose describes what c requests, for a list of ceremonies. An example is "to sign with release".
func Purpose(c api.Ceremony) string {
	var spec kindSpec // stays zero if this build does not know c.Kind
	for id, candidate := range kinds {
		if id.String() == c.Kind {
			spec = candidate
		}
	}
	if spec.listPurpose != nil {
		return "to " + spec.listPurpose(c)
	}
	if purpose := cmp.Or(c.Action, spec.purpose); purpose != "" {
		return "to " + purpose
	}
	return "for a ceremony of the kind " + c.Kind
}
