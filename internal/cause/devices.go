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
)
