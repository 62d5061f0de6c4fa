package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var rekeyAdvice = table{
	cause.AuthorNotInEscrow: "an operator who is in the escrow must run this command. To be in it yourself, " +
		"add your own .person file, or run nodectl dkek escrow if the new DKEK already has an escrow",
	cause.DeviceHasFormerDKEK: "run nodectl cluster change --rekey to reprovision it",
	cause.FormerDKEKNeeded:    "run nodectl cluster change --rekey to finish the rekey",
	cause.KCVUnknown: "run nodectl dkek status to see both values. Pass the current value if in doubt. " +
		"If the device has an even older DKEK, pass the former value",
	cause.KeysNotRewrapped: "run nodectl cluster change --rekey to rewrap the keys",
	cause.LastDeviceOfKeys: "run nodectl cluster change --rekey, and then this command again",
	cause.NewDKEKNoEscrow: "run nodectl cluster change --rekey FILE.person..., " +
		"with the people who are to receive an escrow file",
	cause.NoFormerDKEK: "to replace the DKEK, run nodectl cluster change --rekey",
	cause.RekeyDeviceFailed: "resolve the problems above, then run this command again; " +
		"to reprovision another device anyway, run nodectl device replace --node NODE --reason TEXT",
	cause.RekeyNotRetired: "run nodectl cluster change --retire, then run this command again",
	cause.RekeyOfStolenNode: "run nodectl cluster change --reshare now to invalidate the stolen share. Next, " +
		"finish that rekey and retire its former DKEK (docs/tasks/rekey.md). Then run the same command again",
	cause.RekeyRequested: "run nodectl ceremony deny %s to cancel it, then run the same command again",
	cause.RekeyUntrusted: "finish that rekey with nodectl cluster change --rekey, " +
		"and retire its former DKEK (docs/tasks/rekey.md). Then run the same command again",
	cause.RemovalUnrecorded: "run the command without --retire first. If that has already succeeded, " +
		"run nodectl cluster change --retire",
	cause.ReprovisionBlocked: "run nodectl cluster change --rekey --dry-run to see why, fix the problem, " +
		"then run this command again",
	cause.RetireBeforeRekey: "finish the rekey first: run nodectl cluster change --rekey FILE.person...",
	cause.StolenDKEKCurrent: "check nodectl dkek status, and run the command without --retire first",
}
