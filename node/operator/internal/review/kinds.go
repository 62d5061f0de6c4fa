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

// kind defines the review of one kind of ceremony. Only purpose is required. The functions may assume that the
// request's fields for their kind are set, because fsm.ParseCeremonyRequest has validated the request.
type kind struct {
	// purpose completes the sentence "Operators are asked to ...".
	purpose string
	// variant returns a more specific purpose for a request, or "" to use purpose.
	variant func(*fsm.CeremonyRequest) string
	// summary returns a sentence to use instead of the one built from purpose.
	summary func(o *fsm.CeremonyRequest, requester string) string
	// listPurpose returns the purpose to show in a list of ceremonies, where the request is not available.
	listPurpose func(api.Ceremony) string
	// effects and terms add the lines that are specific to the kind. effects runs near the start of the
	// review, and terms at the end, just before the ceremony's progress.
	effects, terms func(*explainer, context.Context)
	// needsOperators is set if effects or terms reads explainer.operators.
	needsOperators bool
	// requester returns the fingerprint of the caller that the ceremony would authorise.
	requester func(*fsm.CeremonyRequest) dkek.Fingerprint
	// dropUnpinned removes the fingerprints of clients and keys, which cluster files do not pin, so that
	// unknownKeys ignores them. Its argument is a shallow copy, so it must copy any nested value that it changes.
	dropUnpinned func(*fsm.CeremonyRequest)
}

var kinds = map[fsm.CeremonyKind]kind{
	fsm.CeremonyCreate: {
		purpose: "deal the DKEK and put it into every device",
		variant: createPurpose,
	},
	fsm.CeremonyProvision: {
		purpose: "put the DKEK into one device",
		effects: (*explainer).explainProvision,
	},
	fsm.CeremonyReshare: {
		purpose: "deal new shares of the same DKEK",
		variant: resharePurpose,
		effects: (*explainer).explainReshare,
	},
	fsm.CeremonyOperatorChange: {
		purpose:        "change who approves, or the policy",
		terms:          (*explainer).explainProposal,
		needsOperators: true,
	},
	fsm.CeremonyDrill: {
		purpose: "prove shares and blobs on a scratch device",
		terms:   (*explainer).explainDrill,
	},
	fsm.CeremonyEscrow: {
		purpose: "deal shares of the DKEK to people",
		terms:   (*explainer).explainEscrow,
	},
	fsm.CeremonyExport: {
		purpose: "write the DKEK into share files, all of which are needed",
		terms:   (*explainer).explainShareFiles,
	},
	fsm.CeremonyKeyImport: {
		purpose:     "import private keys from outside",
		terms:       (*explainer).explainImport,
		requester:   func(o *fsm.CeremonyRequest) dkek.Fingerprint { return o.Import.By },
		listPurpose: func(c api.Ceremony) string { return "import " + c.Key },
		summary: func(o *fsm.CeremonyRequest, _ string) string {
			if o.Source != (fsm.SharingRef{}) {
				return "An operator asks to import " + o.Import.Name + ", for which one host gets the DKEK"
			}
			return "An operator asks to import " + o.Import.Name
		},
		dropUnpinned: func(o *fsm.CeremonyRequest) {
			terms := *o.Import
			terms.Policy.Clients, o.Import = nil, &terms
		},
	},
	fsm.CeremonyKeyExport: {
		purpose:     "hand out one wrapped key",
		terms:       (*explainer).explainExport,
		requester:   func(o *fsm.CeremonyRequest) dkek.Fingerprint { return o.Export.To },
		listPurpose: func(c api.Ceremony) string { return "export " + c.Key },
	},
	fsm.CeremonyKeyUse: {
		purpose:   "let one caller do something with a key that needs approvals",
		terms:     func(x *explainer, _ context.Context) { x.explainUse(x.request.Use, x.requester) },
		requester: func(o *fsm.CeremonyRequest) dkek.Fingerprint { return o.Use.By },
		listPurpose: func(c api.Ceremony) string {
			action := fsm.KeyAction(c.Action)
			if action.Verb() == fsm.Manage {
				return verbOf(action) + " " + c.Key
			}
			return verbOf(action) + " with " + c.Key
		},
		summary:      func(o *fsm.CeremonyRequest, who string) string { return who + " asks to " + actionText(o.Use) },
		dropUnpinned: func(o *fsm.CeremonyRequest) { o.Use = nil },
	},
	fsm.CeremonyKeyRule: {
		purpose:        "change who must approve what is done with a key",
		terms:          (*explainer).explainRule,
		needsOperators: true,
		listPurpose:    func(c api.Ceremony) string { return "change the rule of " + c.Key },
		summary: func(o *fsm.CeremonyRequest, _ string) string {
			if o.Change.Rule.Approvals == 0 {
				return "An operator asks to remove the rule of " + o.Change.Name
			}
			return fmt.Sprintf("An operator asks that %s needs the approval of %s", o.Change.Name, o.Change.Rule)
		},
		dropUnpinned: func(o *fsm.CeremonyRequest) {
			change := *o.Change
			change.Rule.Clients, o.Change = nil, &change
		},
	},
	fsm.CeremonyKeyPolicy: {
		purpose:     "change who may use a key, or its copies",
		terms:       (*explainer).explainKeyPolicy,
		listPurpose: func(c api.Ceremony) string { return "change the clients or copies of " + c.Key },
		summary: func(o *fsm.CeremonyRequest, _ string) string {
			return "An operator asks to change the clients or copies of " + o.KeyPolicy.Name
		},
		dropUnpinned: func(o *fsm.CeremonyRequest) { o.KeyPolicy = nil },
	},
	fsm.CeremonyRewrap: {
		purpose: "let hosts see the former DKEK and the new one, and wrap every key under the new one",
		effects: (*explainer).explainRewrap,
	},
	fsm.CeremonyPermit: {
		purpose:      "let one caller make one change that dual control guards",
		terms:        (*explainer).explainPermit,
		requester:    func(o *fsm.CeremonyRequest) dkek.Fingerprint { return o.Permit.By },
		summary:      func(o *fsm.CeremonyRequest, who string) string { return who + " asks to " + o.Permit.String() },
		dropUnpinned: func(o *fsm.CeremonyRequest) { o.Permit = nil },
	},
}

func (k kind) purposeOf(o *fsm.CeremonyRequest) string {
	if k.variant == nil {
		return k.purpose
	}
	return cmp.Or(k.variant(o), k.purpose)
}

// summaryOf summarises a ceremony request in one sentence. The reason comes last because it is untrusted text.
func (k kind) summaryOf(o *fsm.CeremonyRequest, requester string) string {
	sentence := "Operators are asked to " + k.purposeOf(o)
	if k.summary != nil {
		sentence = k.summary(o, cmp.Or(requester, "An unknown caller"))
	}
	if o.Reason != "" {
		sentence += ": " + o.Reason
	}
	return strings.Join(strings.Fields(api.OneLine(sentence)), " ")
}

// Purpose describes what c requests, for a list of ceremonies. An example is "to sign with release".
func Purpose(c api.Ceremony) string {
	var row kind
	for id, k := range kinds {
		if id.String() == c.Kind {
			row = k
		}
	}
	if row.listPurpose != nil {
		return "to " + row.listPurpose(c)
	}
	if purpose := cmp.Or(c.Action, row.purpose); purpose != "" {
		return "to " + purpose
	}
	return "for a ceremony of the kind " + c.Kind
}
