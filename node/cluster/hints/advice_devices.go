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
}
