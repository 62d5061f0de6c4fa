//go:build pkcs11

package drivers

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// URI parameters that describe the limits of a card reader.
const (
	paramMaxCommand = "max-command" // maximum size of a command
	paramMaxAnswer  = "max-answer"  // maximum size of a response
	paramChains     = "chains"      // whether a long command may be sent in parts
)

// parseReaderLimits returns card options with the size limits and chaining support from the URI parameters.
// A limit must be at least the size that ISO 7816-4 allows for a short command or response.
func parseReaderLimits(values map[string]string) (o smartcard.Options, err error) {
	if o.Buffer, err = parseSize(values, paramMaxCommand, smartcard.ShortCommand); err != nil {
		return o, err
	}
	if o.Answer, err = parseSize(values, paramMaxAnswer, smartcard.ShortAnswer); err != nil {
		return o, err
	}
	if text, found := values[paramChains]; found {
		if text != "yes" {
			return o, errors.New("parameter chains must be yes (the card supports command chaining) or be omitted")
		}
		o.Chains = true
	}
	return o, nil
}

// parseSize parses the named parameter as a number of bytes. It returns 0 if the parameter is absent.
func parseSize(values map[string]string, name string, minSize int) (int, error) {
	text, found := values[name]
	if !found {
		return 0, nil
	}
	const maxSize = 65535
	size, err := strconv.Atoi(text)
	if err != nil || size < minSize || size > maxSize {
		return 0, fmt.Errorf("parameter %s must be a number of bytes from %d to %d", name, minSize, maxSize)
	}
	return size, nil
}
