package applet

import (
	"bytes"
	"context"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// background is the context of every device operation, because a card command cannot be cancelled.
var background = context.Background()

// The first two bytes of a command APDU (application protocol data unit, ISO 7816-4) are its class
// and its instruction. The class also carries flags.
const (
	classISO, classVendor                     = 0x00, 0x80
	chainingBit, secureMessagingBits          = 0x10, 0x0C
	instructionSelect, instructionGetResponse = 0xA4, 0xC0
)

// Transmit executes one command APDU and returns the response: any data, followed by the two-byte
// status word. Failures are reported through the status word.
func (c *Card) Transmit(apdu []byte) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	// c.quirks can simulate a card reader that truncates commands and responses at its size limits.
	data, err := c.execute(c.quirks.truncateCommand(apdu))
	data = c.quirks.truncateResponse(data)
	word := statusOf(err)
	out := append(make([]byte, 0, len(data)+2), data...)
	return append(out, byte(word>>8), byte(word))
}

// execute runs one command. A long command arrives in several parts (a chain), and runs when the
// last part arrives. A long response is split, and the host fetches the rest with GET RESPONSE.
// Data can accompany an error that is only a warning, such as statusMore. The caller must hold c.mu.
func (c *Card) execute(apdu []byte) ([]byte, error) {
	cmd, err := parseCommand(apdu)
	if err != nil {
		return nil, err
	}
	if cmd.class == classISO && cmd.instruction == instructionGetResponse {
		return c.getResponse(cmd)
	}

	c.pendingResponse = nil
	chained := c.chain != nil
	complete, err := c.assembleChain(&cmd)
	if err != nil || !complete {
		return nil, err
	}
	if chained {
		defer secret.Wipe(cmd.data) // assembleChain made a copy, which the caller cannot wipe
	}

	data, err := c.dispatch(cmd)
	if err != nil && len(data) == 0 {
		return nil, err
	}
	return c.splitResponse(data, cmd.expectedLength, err)
}

// assembleChain implements command chaining, in which chainingBit in the class byte means that more
// parts follow. It reports whether cmd is complete, in which case cmd.data holds the data of all parts.
func (c *Card) assembleChain(cmd *command) (complete bool, err error) {
	last := cmd.class&chainingBit == 0
	if !last && c.quirks.NoChains {
		return false, statusChainUnsupported
	}
	cmd.class &^= chainingBit

	chain := c.chain
	c.chain = nil
	if chain != nil {
		defer secret.Wipe(chain.data) // it may contain a share or a PIN
		sameHeader := chain.class == cmd.class && chain.instruction == cmd.instruction &&
			chain.p1 == cmd.p1 && chain.p2 == cmd.p2
		if !sameHeader {
			return false, statusChainIncomplete
		}
		all := append(make([]byte, 0, len(chain.data)+len(cmd.data)), chain.data...)
		cmd.data = append(all, cmd.data...)
	} else if !last {
		cmd.data = bytes.Clone(cmd.data) // the first part must outlive the caller's buffer
	}

	if len(cmd.data) > maxChain {
		secret.Wipe(cmd.data)
		return false, statusWrongLength
	}
	if !last {
		c.chain = cmd
	}
	return last, nil
}

// splitResponse returns data and err unchanged if data fits in one response. Otherwise it returns
// the first part with statusMore, and saves the rest for GET RESPONSE.
func (c *Card) splitResponse(data []byte, expected int, err error) ([]byte, error) {
	space := min(expected, maxCommand)
	if len(data) <= space {
		return data, err
	}
	c.pendingResponse = data[space:]
	// The low byte of the status is the number of bytes remaining, or 0 for 256 or more.
	return data[:space], statusMore | status(min(len(c.pendingResponse), 256)&0xFF)
}

// getResponse implements GET RESPONSE, which returns the next part of the previous response.
func (c *Card) getResponse(cmd command) ([]byte, error) {
	if len(c.pendingResponse) == 0 || cmd.p1 != 0 || cmd.p2 != 0 {
		c.pendingResponse = nil
		return nil, statusNotAllowed
	}
	data := c.pendingResponse
	c.pendingResponse = nil
	return c.splitResponse(data, max(cmd.expectedLength, 1), nil)
}

// handler runs one instruction.
type handler func(c *Card, cmd command) ([]byte, error)

// instructions maps a command's class (high byte) and instruction (low byte) to its handler.
var instructions = map[uint16]handler{
	0x0020: (*Card).verify,
	0x0024: (*Card).changeReference,
	0x002C: (*Card).resetRetry,
	0x0046: (*Card).generatePair,
	0x0048: (*Card).generateSecret,
	0x0084: (*Card).challenge,
	0x00B1: (*Card).readBinary,
	0x00D7: (*Card).updateBinary,
	0x00E4: (*Card).deleteFile,
	0x8050: (*Card).initialise,
	0x8052: (*Card).manageDKEK,
	0x8058: (*Card).enumerate,
	0x8062: (*Card).decipher,
	0x8068: (*Card).sign,
	0x8072: (*Card).wrap,
	0x8074: (*Card).unwrap,
	0x8078: (*Card).cipher,
}

func (c *Card) dispatch(cmd command) ([]byte, error) {
	switch {
	case cmd.class&secureMessagingBits != 0:
		return nil, statusNoSecureMessaging
	case cmd.class != classISO && cmd.class != classVendor:
		return nil, statusUnknownClass
	case cmd.class == classISO && cmd.instruction == instructionSelect:
		return c.selectFile(cmd)
	case !c.appSelected:
		return nil, statusUnknownInstruction
	}
	handle := instructions[uint16(cmd.class)<<8|uint16(cmd.instruction)]
	if handle == nil {
		return nil, statusUnknownInstruction
	}
	return handle(c, cmd)
}
