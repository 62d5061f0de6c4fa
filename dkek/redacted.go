package dkek

import (
	"encoding/xml"
	"fmt"
	"io"
	"log/slog"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// redacted is embedded in the types of this package that hold secrets, so that they cannot be logged
// or serialised by mistake. Its methods make fmt and log/slog print a placeholder, and make encoders
// fail with [secret.ErrEncodingRefused].
type redacted struct{}

// secretPlaceholder is printed in place of a value that holds secrets.
const secretPlaceholder = "[secret]"

// These methods implement the formatting interfaces of fmt and log/slog.

func (redacted) Format(f fmt.State, _ rune) { io.WriteString(f, secretPlaceholder) }
func (redacted) String() string             { return secretPlaceholder }
func (redacted) GoString() string           { return secretPlaceholder }
func (redacted) LogValue() slog.Value       { return slog.StringValue(secretPlaceholder) }

// These methods implement the marshalling interfaces of the common encoders.

func (redacted) MarshalJSON() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalText() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalBinary() ([]byte, error) { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalCBOR() ([]byte, error)   { return nil, secret.ErrEncodingRefused }
func (redacted) MarshalYAML() (any, error)      { return nil, secret.ErrEncodingRefused }

func (redacted) MarshalXML(_ *xml.Encoder, _ xml.StartElement) error {
	return secret.ErrEncodingRefused
}

func (redacted) GobEncode() ([]byte, error) { return nil, secret.ErrEncodingRefused }
