package phrase

import "testing"

func TestPhrasesHaveTheirReleasedBytes(t *testing.T) {
	for got, want := range map[string]string{
		UnknownRoute:            "no such route",
		UnknownParameter:        "unknown query parameter",
		CreateDKEK:              "dkek create",
		KeyForbidsPrefix:        "key ",
		KeyUnchangedSuffix:      " already has these clients and copies",
		ClientNotListedSuffix:   " is only for the clients that its policy names, and this client is not one of them",
		Starting:                "it is starting",
		DeviceStorage:           "device storage failed",
		DeviceInUse:             "device is in use by another process",
		EscrowDuePrefix:         "people have files of the DKEK that is replaced, so nodectl dkek rekey stops",
		AddLoginAgain:           "add it again",
		SealBesideDevice:        "one disk is the DKEK: the seal secret lies beside the device file",
		PINExtractsKeys:         "the PIN alone takes every key out of this card",
		PINExportUntested:       "the protection of its keys is unknown: not tried whether the PIN alone takes keys out of this card",
		AlteredEntryPrefix:      "the host's log gave Replica.Apply an entry that is no command",
		NoSpacePrefix:           "no room for ",
		WriteErrorPrefix:        "trouble writing ",
		ReceivingSnapshotPrefix: "receiving a snapshot from the leader",
		SinkFailure:             "a required audit sink does not take records",
		WrongKCVPrefix:          "wrong check value: ",
		EscrowSharingPrefix:     "sharing ",
		ReplaceDKEK:             "replace the DKEK",
		SinkFailureWithHint:     "a required audit sink does not take records: nodectl cluster diagnose says why",
	} {
		if got != want {
			t.Errorf("the phrase is %q, but released programs match %q", got, want)
		}
	}
}
