package words

import (
	"strings"
	"time"
)

// Time formats t as RFC 3339 in UTC. It returns "" for the zero time.
func Time(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339)
}

// ShortID truncates id to 12 bytes, which is enough for a person to recognise it.
func ShortID(id string) string {
	if len(id) > 12 {
		return id[:12]
	}
	return id
}

// Serial formats a certificate's serial number, which is given in hexadecimal, as the verb %#x formats a big.Int.
func Serial(hex string) string {
	if digits, isNegative := strings.CutPrefix(hex, "-"); isNegative {
		return "-0x" + digits
	}
	return "0x" + hex
}
