package phrase

import "testing"

func TestPhrasesHaveTheirReleasedBytes(t *testing.T) {
	for got, want := range map[string]string{
		KeyPrefix:     "key ",
		KeyUsageInfix: " can be used only for ",
		LoginNotAdmittedSuffix: " is restricted to specific clients, so it cannot be used through a JWT login: " +
			"use a listed client that has a key or a token",
		KeyUnchangedSuffix:      " already has these clients and copies",
		ClientNotListedSuffix:   " is only for the clients that its policy names, and this client is not one of them",
		DeviceStorage:           "device storage failed",
		DeviceInUse:             "device is in use by another process",
		SealBesideDevice:        "one disk is the DKEK: the seal secret lies beside the device file",
		PINExtractsKeys:         "the PIN alone takes every key out of this card",
		PINExportUntested:       "the protection of its keys is unknown: not tried whether the PIN alone takes keys out of this card",
		NoSpacePrefix:           "no room for ",
		WriteErrorPrefix:        "trouble writing ",
		ReceivingSnapshotPrefix: "receiving a snapshot from the leader",
		WrongKCVPrefix:          "wrong check value: ",
		EscrowSharingPrefix:     "sharing ",
	} {
		if got != want {
			t.Errorf("the phrase is %q, but stored data or other members have %q", got, want)
		}
	}
}
