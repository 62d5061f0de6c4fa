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
	paramMaxCommand = "max-command"
	paramMaxAnswer  = "max-answer"
	paramChains     = "chains"
)

// parseReaderLimits returns card options with the size limits and chaining support from the URI parameters.
func parseReaderLimits(values map[string]string) (o smartcard.Options, err error) {
	if o.Buffer, err = parseSize(values, paramMaxCommand, smartcard.ShortCommand); err != nil {
		return o, err
	}
	if o.Answer, err = parseSize(values, paramMaxAnswer, smartcard.ShortAnswer); err != nil {
		return o, err
	}
	if text, found := values[paramChains]; found {
		if o.Chains = text == "yes"; !o.Chains {
			return o, errors.New("chains wants yes: the card takes long commands in parts")
		}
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
		return 0, fmt.Errorf("%s wants a number of bytes from %d to %d", name, minSize, maxSize)
	}
	return size, nil
}
