package cause

// Causes that concern a device.
const (
	// The enrolment file is of another device.
	EnrolmentMismatch Kind = "enrolment_mismatch"
	// The URI of a PKCS #11 token has no serial number.
	TokenSerialMissing Kind = "token_serial_missing"
	// The URI of a card does not consist of a serial number.
	CardSerialMissing Kind = "card_serial_missing"
	// The file is not an enrolment file.
	EnrolmentInvalid Kind = "enrolment_invalid"
	// A PIN that a device may already have is not UTF-8.
	PINNotUTF8 Kind = "pin_not_utf8"
	// The device cannot be used until it is enrolled.
	NotEnrolled Kind = "not_enrolled"
	// The device was not erased, because it may be in use.
	DeviceNotBlank Kind = "device_not_blank"
	// A device that is to be provisioned is locked.
	DeviceLockedWithKeys Kind = "device_locked_with_keys"
	// node: its device has the DKEK.
	AlreadyProvisioned Kind = "already_provisioned"
	// The command version is too low for a rekey without a scratch device.
	ScratchNeedsUpgrade Kind = "scratch_needs_upgrade"
	// A scratch device may still hold the DKEK.
	ScratchUnerased Kind = "scratch_unerased"
	// A device cannot be erased safely without its PIN.
	ErasureNeedsLogin Kind = "erasure_needs_login"
	// node: its device has objects that exist nowhere else.
	OnlyCopiesOnDevice Kind = "only_copies_on_device"
	// The node does not send a PIN that the device has rejected.
	PINRejectedBefore Kind = "pin_rejected_before"
	// One more wrong PIN would block the device.
	PINHasOneTry Kind = "pin_has_one_try"
	// The node has no PIN for its device.
	PINNotEntered Kind = "pin_not_entered"
	// Unblocking requires a new PIN, and none is configured.
	NewPINMissing Kind = "new_pin_missing"
	// The cluster has no certificate for a key, but a device has.
	CertificateOnlyOnDevice Kind = "certificate_only_on_device"
	// A device's certificate for a key is not the cluster's.
	CertificateDiffers Kind = "certificate_differs"
	// The wrapped key of an unused object was saved to a file.
	OrphanSaved Kind = "orphan_saved"
	// The device holds no DKEK.
	NotProvisioned Kind = "not_provisioned"
	// The device of a new node contains objects.
	SetupDeviceInUse Kind = "setup_device_in_use"
	// Several members report the same device.
	DeviceShared Kind = "device_shared"
	// The node does not send an SO-PIN that the device has rejected.
	SOPINRejectedBefore Kind = "sopin_rejected_before"
	// The SO-PIN for a provision is the factory's.
	SOPINIsDefault Kind = "sopin_is_default"
	// The SO-PIN for a provision is unusable for another reason.
	SOPINUnusable Kind = "sopin_unusable"
	// node: its device is the last one that can use some keys.
	WipesLastDevice Kind = "wipes_last_device"
	// node: it may have made a change to its device.
	DeviceChangeUnknown Kind = "device_change_unknown"
	// An operator's signed request cannot be executed again.
	OrderSpent Kind = "order_spent"
)
