package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A kindSpec describes what a node does in one kind of ceremony. Every field is optional.
//
// For each open ceremony, every node has a runner: a goroutine that performs the node's steps. The
// recipients of a ceremony are the nodes that receive secrets in it, either shares or keys to import.
type kindSpec struct {
	// step performs this node's next step. It is nil if the nodes have no work to do. Such a ceremony
	// ends with its final approval, or when the permission that it grants is used.
	step stepFunc

	// destination is where the recipients put the secrets that they receive. It is zero if the
	// ceremony has no recipients.
	destination destinationKind

	// singleRecipient is true if the only recipient is the node that [Options.Node] selects.
	singleRecipient bool

	// listSteps calls add for each task that is shown in the ceremony's progress. It is nil if step is
	// nil.
	listSteps func(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc)

	// progress summarises how far an approved ceremony has got, according to the replicated state.
	progress func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress

	// openCommand is the nodectl subcommand that opens the ceremony, for the detail of an abort. That text is
	// replicated, so it has the names of release 0.8.0, for which nodectl prints the replacements.
	// [openCommandFor] replaces the word NODE with the recipient's name.
	openCommand string

	mayEndDrill   bool // the ceremony may invalidate an open drill; see [MayEndDrill]
	clientRequest bool // a client's request can open the ceremony; see [IsClientRequest]
}

// A stepFunc performs this node's next step in an open ceremony. It is called repeatedly, and
// returns nil both after making progress and while it waits for others. [runner.step] describes how
// errors are handled.
type stepFunc func(*runner, context.Context, *fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) error

// A destinationKind identifies where a recipient puts the secrets that it receives in a ceremony.
type destinationKind int

const (
	intoOwnDevice     destinationKind = iota + 1 // the DKEK is loaded into the node's own device
	intoScratchDevice                            // the DKEK is loaded into a scratch device, to test the shares
	intoKeySlots                                 // imported keys are loaded into the node's own device
	intoHostMemory                               // the DKEK is combined in the memory of the node's process
)

// kindSpecs holds the specification of each kind of ceremony. It is assigned in init to avoid an
// initialisation cycle, because the step functions refer back to it.
var kindSpecs map[fsm.CeremonyKind]kindSpec

func init() {
	kindSpecs = map[fsm.CeremonyKind]kindSpec{
		fsm.CeremonyCreate: {
			step:        onceApproved((*runner).stepCreateOrReshare),
			destination: intoOwnDevice,
			listSteps:   createOrReshareSteps,
			progress:    createOrReshareProgress,
			openCommand: "dkek create",
		},
		fsm.CeremonyProvision: {
			step:            onceApproved((*runner).stepProvisionOrDrill),
			destination:     intoOwnDevice,
			singleRecipient: true,
			listSteps:       provisionSteps,
			progress:        provisionProgress,
			openCommand:     "device replace --node NODE --reason TEXT",
			mayEndDrill:     true, // a reshare may follow the provision
		},
		fsm.CeremonyReshare: {
			step:        onceApproved((*runner).stepCreateOrReshare),
			destination: intoScratchDevice,
			mayEndDrill: true, // the new sharing replaces the one that the drill tests
			listSteps:   createOrReshareSteps,
			progress:    createOrReshareProgress,
			openCommand: "dkek reshare",
		},
		fsm.CeremonyOperatorChange: {
			mayEndDrill: true, // an operator change voids all other open ceremonies
		},
		fsm.CeremonyDrill: {
			step:            onceApproved((*runner).stepProvisionOrDrill),
			destination:     intoScratchDevice,
			singleRecipient: true,
			listSteps:       provisionSteps,
			progress:        provisionProgress,
			openCommand:     "dkek drill --node NODE",
		},
		fsm.CeremonyEscrow: {
			step:      onceApproved((*runner).stepEscrow),
			listSteps: escrowSteps,
			progress:  escrowProgress,
		},
		fsm.CeremonyExport: {
			step:      onceApproved((*runner).stepDKEKExport),
			listSteps: dkekExportSteps,
			progress:  dkekExportProgress,
		},
		fsm.CeremonyKeyImport: {
			step:            (*runner).stepKeyImport, // waits for the approvals itself
			destination:     intoKeySlots,
			singleRecipient: true,
			listSteps:       keyImportSteps,
			progress:        keyImportProgress,
			openCommand:     "key import --node NODE",
		},
		fsm.CeremonyKeyExport: {
			progress: fixedProgress("waiting to be fetched"),
		},
		fsm.CeremonyKeyUse: {
			progress:      keyOperationProgress,
			clientRequest: true,
		},
		fsm.CeremonyKeyRule: {}, // takes effect with its final approval
		fsm.CeremonyPermit: {
			progress:      fixedProgress("waiting for the request to be repeated"),
			clientRequest: true,
		},
		fsm.CeremonyRewrap: {
			step:        onceApproved((*runner).stepRewrap),
			destination: intoHostMemory,
			listSteps:   rewrapSteps,
			progress:    rewrapProgress,
			openCommand: "dkek rekey",
		},
		fsm.CeremonyKeyPolicy: {}, // takes effect with its final approval
	}
}

// ProvisionsDevices reports whether a kind of ceremony loads the DKEK into its recipients' own
// devices.
func ProvisionsDevices(kind fsm.CeremonyKind) bool {
	return kindSpecs[kind].destination == intoOwnDevice
}

// MayEndDrill reports whether a ceremony of the given kind could void an open drill, either by itself or
// through a reshare that follows it. A scheduled drill is not opened while such a ceremony is open.
func MayEndDrill(kind fsm.CeremonyKind) bool { return kindSpecs[kind].mayEndDrill }

// IsClientRequest reports whether a client's request can open a ceremony of the given kind. There are two
// such kinds: the approval of a key operation, and a permit. They have their own quotas, so the scheduler
// of drills does not count them towards [fsm.MaxOpenCeremonies].
func IsClientRequest(kind fsm.CeremonyKind) bool { return kindSpecs[kind].clientRequest }
