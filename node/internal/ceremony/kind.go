package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// kindRow says what a node does in one kind of ceremony. Every field is optional.
type kindRow struct {
	// run does this node's next step. Without it the ceremony ends by its last approval, or when it is used.
	run stepFunc
	// receiver is where the recipients put what they get.
	receiver receiver
	// targeted says that the one recipient is Options.Node.
	targeted bool
	// steps lists what each node has to do, and whether it has done it.
	steps func(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStep)
	// progress says how far an approved ceremony is, by what is recorded.
	progress func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress
	// command is the nodectl command that opens the ceremony, for a recipient's messages. NODE stands for its name.
	command string
	// endsDrill and clientRequest: see [MayEndDrill] and [IsClientRequest].
	endsDrill, clientRequest bool
}

type stepFunc func(*runner, context.Context, *fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) error

// receiver is the part of a node that takes shares or keys in a ceremony.
type receiver int

const (
	intoOwnDevice receiver = iota + 1 // the node's device is initialised with the DKEK
	intoScratch                       // a scratch device verifies the shares
	intoKeySlots                      // the node's device gets keys, and no shares
	intoHost                          // the host combines the shares in memory
)

// kinds has a row for each kind of ceremony. It is set in init because the functions in it read it.
var kinds map[fsm.CeremonyKind]kindRow

func init() {
	kinds = map[fsm.CeremonyKind]kindRow{
		fsm.CeremonyCreate: {
			run: onceApproved((*runner).deal), receiver: intoOwnDevice,
			steps: sharingSteps, progress: sharingProgress, command: "dkek create",
		},
		fsm.CeremonyProvision: {
			run: onceApproved((*runner).provision), receiver: intoOwnDevice, targeted: true,
			steps: provisionSteps, progress: provisionProgress, command: "device replace --node NODE --reason TEXT",
			endsDrill: true, // by the reshare that follows it
		},
		fsm.CeremonyReshare: {
			run: onceApproved((*runner).deal), receiver: intoScratch, endsDrill: true,
			steps: sharingSteps, progress: sharingProgress, command: "dkek reshare",
		},
		fsm.CeremonyOperatorChange: {endsDrill: true},
		fsm.CeremonyDrill: {
			run: onceApproved((*runner).provision), receiver: intoScratch, targeted: true,
			steps: provisionSteps, progress: provisionProgress, command: "dkek drill --node NODE",
		},
		fsm.CeremonyEscrow: {run: onceApproved((*runner).escrow), steps: escrowSteps, progress: escrowProgress},
		fsm.CeremonyExport: {run: onceApproved((*runner).export), steps: exportSteps, progress: exportProgress},
		fsm.CeremonyKeyImport: {
			run: (*runner).importKeys, receiver: intoKeySlots, targeted: true,
			steps: importSteps, progress: importProgress, command: "key import --node NODE",
		},
		fsm.CeremonyKeyExport: {progress: fixedProgress("waiting to be fetched")},
		fsm.CeremonyKeyUse:    {progress: useProgress, clientRequest: true},
		fsm.CeremonyKeyRule:   {},
		fsm.CeremonyPermit:    {progress: fixedProgress("waiting for the request to be repeated"), clientRequest: true},
		fsm.CeremonyRewrap: {
			run: onceApproved((*runner).rewrap), receiver: intoHost,
			steps: rewrapSteps, progress: rewrapProgress, command: "dkek rekey",
		},
		fsm.CeremonyKeyPolicy: {},
	}
}

// ProvisionsDevices reports whether a kind of ceremony puts the DKEK into its recipients' own devices.
func ProvisionsDevices(kind fsm.CeremonyKind) bool { return kinds[kind].receiver == intoOwnDevice }

// MayEndDrill reports whether the success of a kind of ceremony can void an open drill.
func MayEndDrill(kind fsm.CeremonyKind) bool { return kinds[kind].endsDrill }

// IsClientRequest reports whether clients can open a kind of ceremony. Such kinds have limits of their own.
func IsClientRequest(kind fsm.CeremonyKind) bool { return kinds[kind].clientRequest }
