package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var deviceAdvice = table{
	cause.EnrolmentMismatch:  "enrol this device (nodectl device enroll) and specify the new file in the device URI",
	cause.TokenSerialMissing: "run nodectl device list --local --module PATH to find the URI",
	cause.CardSerialMissing:  "run nodectl device list --local to find the serial",
	cause.EnrolmentInvalid:   "specify a file written by nodectl device enroll",
	cause.PINNotUTF8:         "keep its file unchanged, and pass it as the old PIN to nodectl device pin change",
	cause.NotEnrolled: "stop its node, run nodectl device enroll, " +
		"and add the resulting file to the device's URI (enrolment=FILE)",
	cause.DeviceNotBlank: "if you need nothing in it and want to erase it, run nodectl device init",
	cause.DeviceLockedWithKeys: "on that node, run nodectl device enter pin or nodectl device pin unblock. " +
		"Only if both PIN and SO-PIN are lost, stop the node, " +
		"erase the device by hand (delete a software device's file, or reset a token with its own tool), " +
		"start the node and try again",
	cause.AlreadyProvisioned: "to reprovision it, first run nodectl device wipe --node %s; " +
		"to drop a lost node's share, run nodectl cluster change --reshare",
	cause.ScratchNeedsUpgrade: "run nodectl cluster upgrade, or configure a spare with the scratch setting",
	cause.ScratchUnerased:     "To erase it yourself, run nodectl device init",
	cause.ErasureNeedsLogin:   "run nodectl device pin unblock on that node to set the configured PIN",
	cause.OnlyCopiesOnDevice:  "adopt or delete the objects that nodectl device quarantine --node %s lists",
	cause.PINRejectedBefore: "enter the correct PIN (nodectl device enter pin), " +
		"or set a new one (nodectl device pin unblock)",
	cause.PINHasOneTry:            "reset the PIN with the SO-PIN (nodectl device pin unblock)",
	cause.PINNotEntered:           "run nodectl device enter pin, or add a pin-source to the device's URI",
	cause.NewPINMissing:           "run nodectl device pin unblock --new-source prompt",
	cause.CertificateOnlyOnDevice: "store it with nodectl key certificate set, or delete it",
	cause.CertificateDiffers: "save it to a file with pkcs15-tool, and then delete it. " +
		"Use nodectl key certificate set only if it should replace the cluster's certificate",
	cause.OrphanSaved:      "if the key was in use, restore it with nodectl key import",
	cause.NotProvisioned:   "provision it with nodectl device replace",
	cause.SetupDeviceInUse: "use a blank device, or keep its keys with nodectl node setup --adopt",
	cause.DeviceShared: "Give each member its own device, or its own partition in a network HSM. " +
		"If the device was moved, start its previous node without it, or if that node is permanently gone, " +
		"run nodectl cluster remove NODE",
	cause.SOPINRejectedBefore: "enter the correct one with nodectl device enter so-pin",
	cause.SOPINIsDefault: "a blank device takes another one: on that node, nodectl device enter so-pin; " +
		"for any other device, stop the node, then nodectl device pin change --so --device URI",
	cause.SOPINUnusable: "on that node, nodectl device enter so-pin",
	cause.WipesLastDevice: "to make those keys unusable until a device is provisioned, " +
		"run nodectl device wipe --node %s --accept-loss",
	cause.DeviceChangeUnknown: "the change may have been made: check with nodectl device info --node %s",
	cause.OrderSpent:          "check the result with nodectl device info, and sign a new request if it had no effect",
}
