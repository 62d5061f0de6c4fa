package smartcard

import (
	"context"
	"errors"
	"fmt"
)

// apdu is a command to a card (an application protocol data unit, ISO 7816-4) before it is encoded.
//
// The short encoding holds up to 255 bytes of data, and requests a response of up to 256 bytes. Longer commands need
// either the extended encoding or command chaining, which splits the data over several short commands. Not every card
// and reader supports these.
type apdu struct {
	class, instruction, p1, p2 byte
	data                       []byte
	responseLen                int  // length of the response data (Le); 0 for none, or anyLength
	createsKey                 bool // the command must not be sent unless the DKEK is complete
	mayBeUnsupported           bool // status 6D00 (unknown instruction) is valid in some states: do not retry
	readOnly                   bool // the command does not change the card's state
}

const (
	anyLength        = -1  // as the value of apdu.responseLen, requests all available data
	maxShortData     = 255 // bytes of data in a short command
	maxShortResponse = 256 // bytes of data in the response to a short command

	classVendor  = 0x80 // the class of the commands that are specific to the SmartCard-HSM
	classChained = 0x10 // set in the class of every command in a chain except the last
)

// These are values of apdu.instruction.
const (
	insVerify          = 0x20
	insChangePIN       = 0x24 // CHANGE REFERENCE DATA
	insUnblockPIN      = 0x2C // RESET RETRY COUNTER
	insGenerateKeyPair = 0x46
	insGenerateAES     = 0x48
	insInitialise      = 0x50 // INITIALIZE DEVICE
	insDKEK            = 0x52
	insEnumerate       = 0x58
	insDecipher        = 0x62
	insSign            = 0x68
	insAES             = 0x78
	insGetChallenge    = 0x84
	insSelect          = 0xA4
	insReadBinary      = 0xB1
	insGetResponse     = 0xC0
	insUpdateBinary    = 0xD7
	insDelete          = 0xE4
)

// exchange sends a command in an encoding that the card and reader support, and returns the complete response. If the
// card rejects the command, the error is nil and the status word (the last two bytes of a response) holds the reason.
func (d *Device) exchange(ctx context.Context, a apdu) ([]byte, status, error) {
	shortOnly := d.options.shortLengthsOnly()
	dataFitsShort := len(a.data) <= maxShortData
	// A response of known length uses the short encoding if it fits. One of unknown length (anyLength, which is
	// negative) may be longer, so the extended encoding is preferred unless it is disabled.
	preferShortResponse := a.responseLen <= maxShortResponse && (a.responseLen != anyLength || shortOnly)

	// An extended command has a 4-byte header and up to two length fields, for the data and for the response.
	// The first field that is present takes 3 bytes, and the second takes 2.
	extendedSize := 4 + 3 + len(a.data)
	if len(a.data) > 0 && a.responseLen != 0 {
		extendedSize += 2
	}
	limit := d.options.Buffer
	if shortOnly {
		limit = min(limit, ShortCommand)
	}
	switch {
	case dataFitsShort && preferShortResponse:
		return d.roundTrip(ctx, a, apdu.encodeShort)
	case !dataFitsShort && ctx.Value(chainsKey{}) != nil: // the caller forces chaining with WithChains
		return d.sendChained(ctx, a)
	case extendedSize <= limit && !shortOnly:
		return d.roundTrip(ctx, a, apdu.encodeExtended)
	case dataFitsShort && a.responseLen == anyLength: // the response can be fetched in chunks
		return d.roundTrip(ctx, a, apdu.encodeShort)
	case d.options.Chains:
		return d.sendChained(ctx, a)
	}
	return nil, 0, tooLongError{extendedSize, limit}
}

// tooLongError means that a command was not sent because it exceeds the size limit of the card or reader.
type tooLongError struct{ size, limit int }

func (e tooLongError) Error() string {
	return fmt.Sprintf(
		"the command is %d bytes long, but the card and its reader accept at most %d: use another reader or device",
		e.size, e.limit)
}

// encodeShort encodes the command with one-byte length fields.
func (a apdu) encodeShort() []byte {
	out := append(make([]byte, 0, len(a.data)+6), a.class, a.instruction, a.p1, a.p2)
	if len(a.data) > 0 {
		out = append(append(out, byte(len(a.data))), a.data...)
	}
	if a.responseLen != 0 {
		out = append(out, byte(max(a.responseLen, 0))) // anyLength and 256 are both encoded as 00
	}
	return out
}

// encodeExtended encodes the command with two-byte length fields. A zero byte after the header marks this encoding.
func (a apdu) encodeExtended() []byte {
	out := append(make([]byte, 0, len(a.data)+9), a.class, a.instruction, a.p1, a.p2, 0)
	if len(a.data) > 0 {
		out = append(append(out, byte(len(a.data)>>8), byte(len(a.data))), a.data...)
	}
	if a.responseLen != 0 {
		n := max(a.responseLen, 0)
		out = append(out, byte(n>>8), byte(n))
	}
	return out
}

// sendChained sends a command as a chain of short commands. After an error, the card may have retained a chunk, to
// which it would append the next command. sendChained then sets d.needsReselect, so that the session is reset first.
func (d *Device) sendChained(ctx context.Context, a apdu) ([]byte, status, error) {
	for len(a.data) > maxShortData {
		chunk := a.data[:maxShortData]
		part := apdu{class: a.class | classChained, instruction: a.instruction, p1: a.p1, p2: a.p2, data: chunk}
		_, word, err := d.roundTrip(ctx, part, apdu.encodeShort)
		if err != nil {
			d.needsReselect = true
			return nil, word, err
		}
		if word != statusOK {
			return nil, word, nil
		}
		a.data = a.data[maxShortData:]
	}
	a.responseLen = min(a.responseLen, maxShortResponse) // roundTrip fetches the rest
	data, word, err := d.roundTrip(ctx, a, apdu.encodeShort)
	if err != nil {
		d.needsReselect = true
	}
	return data, word, err
}

// errResetMidResponse means that the card executed a command, but was reset before the whole response was fetched.
// It does not wrap ErrReset, because the command was sent.
var errResetMidResponse = errors.New("the card was reset before its complete response was read, " +
	"so the operation may have taken effect")

// roundTrip sends one command in the given encoding and returns the complete response. If the card responds with the
// correct response length (status 6Cxx), roundTrip repeats the command once with that length.
func (d *Device) roundTrip(ctx context.Context, a apdu, encode func(apdu) []byte) ([]byte, status, error) {
	data, word, err := d.transmit(ctx, a, encode(a))
	if err != nil {
		return nil, 0, err
	}
	// The high byte of the status word identifies the condition. In 6Cxx, the low byte is a length, and 00 means 256.
	if word&0xFF00 == statusBadResponseLen && a.responseLen != 0 && len(data) == 0 {
		a.responseLen = int(word & 0xFF)
		if a.responseLen == 0 {
			a.responseLen = maxShortResponse
		}
		if data, word, err = d.transmit(ctx, a, encode(a)); err != nil {
			return nil, 0, err
		}
	}

	// Status 61xx means that xx more bytes are available, which GET RESPONSE fetches.
	for word&0xFF00 == statusMore {
		getResponse := []byte{0, insGetResponse, 0, 0, byte(word)}
		var more []byte
		more, word, err = d.transmit(ctx, apdu{instruction: insGetResponse}, getResponse)
		if errors.Is(err, ErrReset) { // GET RESPONSE was not sent, but the command itself was
			return data, word, errResetMidResponse
		}
		if err != nil {
			return data, word, err
		}
		stalled := len(more) == 0 && word&0xFF00 == statusMore
		if stalled || len(data)+len(more) > maxResponse {
			return nil, 0, fmt.Errorf("the card's response is too long or never completes: " +
				"the card or its reader may be faulty")
		}
		data = concatAndWipe(data, more)
	}
	return data, word, nil
}

// concatAndWipe concatenates two parts of a response into a new slice. It wipes the parts, which may be secret.
func concatAndWipe(a, b []byte) []byte {
	out := append(append(make([]byte, 0, len(a)+len(b)), a...), b...)
	wipe(a)
	wipe(b)
	return out
}

// transmit sends an encoded command, wipes it, and returns the response's data and status word. It uses the apdu only
// for tracing.
func (d *Device) transmit(ctx context.Context, a apdu, command []byte) ([]byte, status, error) {
	defer wipe(command)
	response, err := d.card.Transmit(ctx, command)
	if err != nil {
		return nil, 0, err
	}
	n := len(response) - statusSize
	if n < 0 || n > maxResponse {
		return nil, 0, fmt.Errorf("the card's response has an invalid length of %d bytes: "+
			"the card or its reader may be faulty", len(response))
	}
	word := status(response[n])<<8 | status(response[n+1])
	if trace, ok := ctx.Value(traceKey{}).(func(Exchange)); ok {
		trace(a.traceEntry(word, n))
	}
	return response[:n], word, nil
}
