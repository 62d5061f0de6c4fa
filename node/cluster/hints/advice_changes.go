package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var changeAdvice = table{
	cause.UnwantedApprovedChange:    "check with those who approved the change, and revert it",
	cause.UnwantedMemberRemoval:     "add a node, see docs/tasks/members.md#add-a-node",
	cause.UnwantedDeviceRetirement:  "verify for yourself what happened to the device",
	cause.UnwantedClientRemoval:     "nodectl client add",
	cause.UnwantedClientPermissions: "nodectl client set",
	cause.UnwantedClientLimit:       "nodectl client limit",
	cause.UnwantedKey:               "check it with nodectl key show",
	cause.UnwantedImport:            "delete it, because whoever imported it may have a copy of the key",
	cause.UnwantedExport:            "rotate the key, because anyone with the exported file and the DKEK can recover it",
	cause.UnwantedDisabling:         "nodectl key enable",
	cause.UnwantedEnabling:          "nodectl key disable",
	cause.UnwantedUndeletion:        "nodectl key delete",
	cause.UnwantedDeletion:          "nodectl key undelete",
	cause.UnwantedWaiver:            "wipe the devices that may still hold it",
	cause.UnwantedKeyLabels:         "check them with nodectl key show",
	cause.UnwantedKeyCertificate:    "store the correct certificate, see docs/tasks/keys.md#certificates",
	cause.UnwantedIssuance:          "find it with nodectl key certificate list, and revoke it",
	cause.UnwantedHoldRelease:       "revoke it again, see docs/tasks/root-ca.md",
	cause.UnwantedKeyAttestation:    "verify it against the vendor's root certificate",
	cause.UnwantedKeySchedule:       "nodectl key schedule",
}
