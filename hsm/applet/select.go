package applet

import (
	"bytes"
	"encoding/hex"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// aid is the name of the SmartCard-HSM's application.
var aid = []byte("\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01")

// selectFile is SELECT, for the application by its name, or for a file in it. Selecting
// the application always ends the login.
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
		c.selected, c.currentFile = true, 0
		return encodeControlInfo(cmd, inner), nil
	}
	if !c.selected {
		return nil, statusNoFile
	}
	data := cmd.data
	if cmd.p1 == 0x08 && len(data) > 2 && data[0] == 0x3F && data[1] == 0 {
		data = data[2:] // a path from the master file
	}
	if cmd.p1 != 0 && cmd.p1 != 0x02 && cmd.p1 != 0x08 {
		return nil, statusParameters
	}
	if len(data) != 2 {
		return nil, statusNoFile // there are no folders
	}
	id := uint16(data[0])<<8 | uint16(data[1])
	content, err := c.fileContent(id)
	if err != nil {
		return nil, err
	}
	c.currentFile = id
	inner := cvc.Append(nil, 0x80, []byte{byte(len(content) >> 8), byte(len(content))})
	inner = cvc.Append(inner, 0x82, []byte{0x01}) // a transparent file
	return encodeControlInfo(cmd, cvc.Append(inner, 0x83, data)), nil
}

// encodeControlInfo returns control information in the requested form.
func encodeControlInfo(cmd command, inner []byte) []byte {
	switch cmd.p2 & 0x0C {
	case 0x04:
		return cvc.Append(nil, 0x62, inner)
	case 0x0C:
		return nil
	}
	return cvc.Append(nil, 0x6F, inner)
}

func (c *Card) applicationControlInfo() ([]byte, error) {
	gen, info, err := c.currentGeneration()
	if err != nil {
		return nil, err
	}
	options := []byte{0, 0}
	if info.State != hsm.Blank {
		if options, err = hex.DecodeString(gen.options); err != nil {
			return nil, statusStorage
		}
	}
	out := cvc.Append(nil, 0x84, aid)
	return cvc.Append(out, 0x85, options, []byte{0xFF, c.major, c.minor}), nil
}
