package secret

import (
	"encoding/xml"
	"fmt"
	"io"
	"log/slog"
)

// secretPlaceholder is what every formatter prints for a secret. It does not even show the
// length, which would be a hint for a PIN.
const secretPlaceholder = "[secret]"

// Format implements fmt.Formatter for every verb, %#v and %x included.
func (*Bytes) Format(f fmt.State, _ rune) { io.WriteString(f, secretPlaceholder) }

// String implements fmt.Stringer.
func (*Bytes) String() string { return secretPlaceholder }

// GoString implements fmt.GoStringer.
func (*Bytes) GoString() string { return secretPlaceholder }

// LogValue implements slog.LogValuer.
func (*Bytes) LogValue() slog.Value { return slog.StringValue(secretPlaceholder) }

// MarshalJSON, and the methods below, refuse with [ErrEncodingRefused].
func (*Bytes) MarshalJSON() ([]byte, error)                        { return nil, ErrEncodingRefused }
func (*Bytes) MarshalText() ([]byte, error)                        { return nil, ErrEncodingRefused }
func (*Bytes) MarshalBinary() ([]byte, error)                      { return nil, ErrEncodingRefused }
func (*Bytes) MarshalCBOR() ([]byte, error)                        { return nil, ErrEncodingRefused }
func (*Bytes) MarshalYAML() (any, error)                           { return nil, ErrEncodingRefused }
func (*Bytes) MarshalXML(_ *xml.Encoder, _ xml.StartElement) error { return ErrEncodingRefused }
func (*Bytes) GobEncode() ([]byte, error)                          { return nil, ErrEncodingRefused }

// GobDecode exists so that gob cannot fill a secret field by field either.
func (*Bytes) GobDecode([]byte) error { return ErrEncodingRefused }
