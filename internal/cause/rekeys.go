package cause

// Causes that concern the replacement of the DKEK.
const (
	AuthorNotInEscrow   Kind = "author_not_in_escrow"   // the author cannot test the new escrow
	DeviceHasFormerDKEK Kind = "device_has_former_dkek" // a rekey has not reprovisioned a device yet
	FormerDKEKNeeded    Kind = "former_dkek_needed"     // an unfinished rekey still needs the former DKEK
	KCVUnknown          Kind = "kcv_unknown"            // a check value is of neither the current nor the former DKEK
	KeysNotRewrapped    Kind = "keys_not_rewrapped"     // a rekey has not rewrapped the keys yet
	LastDeviceOfKeys    Kind = "last_device_of_keys"    // a device is needed until the keys are rewrapped
	NewDKEKNoEscrow     Kind = "new_dkek_no_escrow"     // the new DKEK has no escrow or share files
	NoFormerDKEK        Kind = "no_former_dkek"         // there is no former DKEK to retire
	RekeyDeviceFailed   Kind = "rekey_device_failed"    // a device has failed, so no other is erased
	RekeyNotRetired     Kind = "rekey_not_retired"      // the previous rekey's former DKEK is not retired
	RekeyOfStolenNode   Kind = "rekey_of_stolen_node"   // a stolen member may have an unfinished rekey's DKEK
	RekeyRequested      Kind = "rekey_requested"        // ceremony: another rekey is awaiting approval
	RekeyUntrusted      Kind = "rekey_untrusted"        // others may have the DKEK of an unfinished rekey
	RemovalUnrecorded   Kind = "removal_unrecorded"     // there is no record that a stolen member was removed
	ReprovisionBlocked  Kind = "reprovision_blocked"    // a rekey cannot reprovision a device now
	RetireBeforeRekey   Kind = "retire_before_rekey"    // a plan would retire the DKEK of an unfinished rekey
	StolenDKEKCurrent   Kind = "stolen_dkek_current"    // a stolen DKEK has not been replaced yet
)
