package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// kindSpec says what a node does in one kind of ceremony. Every field is optional.
type kindSpec struct {
	// step does this node's next step. Without it the ceremony ends by its last approval, or when it is used.
	step stepFunc
	// destination is where the recipients put what they get.
	destination destinationKind
	// singleRecipient says that the one recipient is Options.Node.
	singleRecipient bool
	// listSteps lists what each node has to do, and whether it has done it.
	listSteps func(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc)
	// progress says how far an approved ceremony is, by what is recorded.
	progress func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress
	// openCommand is the nodectl command that opens the ceremony, for a recipient's messages. NODE stands for its name.
	openCommand string
	// mayEndDrill and clientRequest: see [MayEndDrill] and [IsClientRequest].
	mayEndDrill, clientRequest bool
}

type stepFunc func(*runner, context.Context, *fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) error

// destinationKind is the part of a node that takes shares or keys in a ceremony.
type destinationKind int

const (
	intoOwnDevice     destinationKind = iota + 1 // the node's device is initialised with the DKEK
	intoScratchDevice                            // a scratch device verifies the shares
	intoKeySlots                                 // the node's device gets keys, and no shares
	intoHostMemory                               // the host combines the shares in memory
)

// kindSpecs has a row for each kind of ceremony. It is set in init because the functions in it read it.
var kindSpecs map[fsm.CeremonyKind]kindSpec

func init() {
	kindSpecs = map[fsm.CeremonyKind]kindSpec{
		fsm.CeremonyCreate: {
			step: onceApproved((*runner).stepCreateOrReshare), destination: intoOwnDevice,
			listSteps: sharingSteps, progress: sharingProgress, openCommand: "dkek create",
		},
		fsm.CeremonyProvision: {
			step: onceApproved((*runner).stepProvisionOrDrill), destination: intoOwnDevice, singleRecipient: true,
			listSteps: provisionSteps, progress: provisionProgress, openCommand: "device replace --node NODE --reason TEXT",
			mayEndDrill: true, // by the reshare that follows it
		},
		fsm.CeremonyReshare: {
			step: onceApproved((*runner).stepCreateOrReshare), destination: intoScratchDevice, mayEndDrill: true,
			listSteps: sharingSteps, progress: sharingProgress, openCommand: "dkek reshare",
		},
		fsm.CeremonyOperatorChange: {mayEndDrill: true},
		fsm.CeremonyDrill: {
			step: onceApproved((*runner).stepProvisionOrDrill), destination: intoScratchDevice, singleRecipient: true,
			listSteps: provisionSteps, progress: provisionProgress, openCommand: "dkek drill --node NODE",
		},
		fsm.CeremonyEscrow: {step: onceApproved((*runner).stepEscrow), listSteps: escrowSteps, progress: escrowProgress},
		fsm.CeremonyExport: {step: onceApproved((*runner).stepDKEKExport), listSteps: dkekExportSteps, progress: dkekExportProgress},
		fsm.CeremonyKeyImport: {
			step: (*runner).stepKeyImport, destination: intoKeySlots, singleRecipient: true,
			listSteps: keyImportSteps, progress: keyImportProgress, openCommand: "key import --node NODE",
		},
		fsm.CeremonyKeyExport: {progress: fixedProgress("waiting to be fetched")},
		fsm.CeremonyKeyUse:    {progress: keyOperationProgress, clientRequest: true},
		fsm.CeremonyKeyRule:   {},
		fsm.CeremonyPermit:    {progress: fixedProgress("waiting for the request to be repeated"), clientRequest: true},
		fsm.CeremonyRewrap: {
			step: onceApproved((*runner).stepRewrap), destination: intoHostMemory,
			listSteps: rewrapSteps, progress: rewrapProgress, openCommand: "dkek rekey",
		},
		fsm.CeremonyKeyPolicy: {},
	}
}

// ProvisionsDevices reports whether a kind of ceremony puts the DKEK into its recipients' own devices.
func ProvisionsDevices(kind fsm.CeremonyKind) bool {
	return kindSpecs[kind].destination == intoOwnDevice
}

// MayEndDrill reports whether the success of a kind of ceremony can void an open drill.
func MayEndDrill(kind fsm.CeremonyKind) bool { return kindSpecs[kind].mayEndDrill }

// IsClientRequest reports whether clients can open a kind of ceremony. Such kinds have limits of their own.
func IsClientRequest(kind fsm.CeremonyKind) bool { return kindSpecs[kind].clientRequest }
