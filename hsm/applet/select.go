package applet

import (
	"bytes"
	"encoding/hex"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// aid is the application identifier (AID) of the SmartCard-HSM.
var aid = []byte("\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01")

// selectFile implements SELECT. Depending on the command's first parameter byte (P1, ISO 7816-4), it
// selects the application by its AID (04), or a file by its identifier (00 or 02) or path (08).
// The host must select the application first, and doing so logs the user out.
func (c *Card) selectFile(cmd command) ([]byte, error) {
	if cmd.p1 == 0x04 {
		if !bytes.Equal(cmd.data, aid) {
			return nil, statusNoFile
		}
		inner, err := c.applicationControlInfo()
		if err != nil {
			return nil, err
		}
		c.firmware.Logout()
		c.appSelected, c.currentFile = true, 0
		return encodeControlInfo(cmd, inner), nil
	}

	if !c.appSelected {
		return nil, statusNoFile
	}
	data := cmd.data
	if cmd.p1 == 0x08 && len(data) > 2 && bytes.HasPrefix(data, []byte{0x3F, 0x00}) {
		data = data[2:] // strip the root directory (the master file, 3F00) from the path
	}
	if cmd.p1 != 0 && cmd.p1 != 0x02 && cmd.p1 != 0x08 {
		return nil, statusWrongParameters
	}
	if len(data) != 2 {
		return nil, statusNoFile // the card has no subdirectories
	}
	id := uint16(data[0])<<8 | uint16(data[1])
	content, err := c.fileContent(id)
	if err != nil {
		return nil, err
	}
	c.currentFile = id

	// The response holds the file's size (tag 80), type (82) and identifier (83).
	inner := cvc.Append(nil, 0x80, []byte{byte(len(content) >> 8), byte(len(content))})
	inner = cvc.Append(inner, 0x82, []byte{0x01}) // a "transparent" file, which is a plain sequence of bytes
	return encodeControlInfo(cmd, cvc.Append(inner, 0x83, data)), nil
}

// encodeControlInfo wraps inner, the fields of a response to SELECT, in the template that the command
// requests. Two bits (mask 0C) of its second parameter byte, P2, select file control parameters
// (04, tag 62), no data (0C), or file control information (any other value, tag 6F).
func encodeControlInfo(cmd command, inner []byte) []byte {
	switch cmd.p2 & 0x0C {
	case 0x04:
		return cvc.Append(nil, 0x62, inner)
	case 0x0C:
		return nil
	}
	return cvc.Append(nil, 0x6F, inner)
}

// applicationControlInfo returns the fields of the response to selecting the application: the AID
// (tag 84), and the initialisation options with the firmware version (tag 85).
func (c *Card) applicationControlInfo() ([]byte, error) {
	gen, info, err := c.currentGeneration() // gen holds the settings from the card's last initialisation
	if err != nil {
		return nil, err
	}
	options := []byte{0, 0}
	if info.State != hsm.Blank {
		if options, err = hex.DecodeString(gen.options); err != nil {
			return nil, statusStorageFailure
		}
	}
	out := cvc.Append(nil, 0x84, aid)
	return cvc.Append(out, 0x85, options, []byte{0xFF, c.firmwareMajor, c.firmwareMinor}), nil
}
