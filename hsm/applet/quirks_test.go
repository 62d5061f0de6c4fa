package applet_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

const freeMemory = "8050000000"

// freeBytes asks for the free memory.
func (b *bench) freeBytes() int {
	b.t.Helper()
	answer := b.want("9000", freeMemory)
	if len(answer) != 7 {
		b.t.Fatalf("the free memory is %X", answer)
	}
	return int(answer[0])<<24 | int(answer[1])<<16 | int(answer[2])<<8 | int(answer[3])
}

// The free memory is what can be used: a key that is deleted gives back what it took.
func TestFreeMemory(t *testing.T) {
	b := ready(t, applet.Options{})
	empty := b.freeBytes()
	b.want("9000", pair(1, ecList))
	one := b.freeBytes()
	b.want("9000", "00E4020002CC01")
	b.want("9000", "00E4020002CE01")
	if empty != applet.DefaultMemory || one >= empty || b.freeBytes() != empty {
		t.Errorf("%d bytes free, %d with a key, %d without it", empty, one, b.freeBytes())
	}
}

// A card may free deleted memory only when it is asked for its free memory. INITIALIZE then wipes
// the card and says that it is full.
func TestFreesLate(t *testing.T) {
	b := ready(t, applet.Options{Quirks: applet.Quirks{FreesLate: true}})
	slot := 0
	for status := "9000"; status == "9000"; {
		slot++
		_, status = b.send(pair(byte(slot), ecList))
	}
	b.want("9000", "00E4020002CC01")
	b.want("9000", "00E4020002CE01")
	b.want("6A84", pair(1, ecList))
	if b.freeBytes() == 0 {
		t.Error("nothing was freed")
	}
	b.want("9000", pair(1, ecList))
	b.want("6A84", initialise("02"))
	if got := b.objects(); got != "2F02CC00" {
		t.Errorf("left after initialise: %s", got)
	}
	b.want("9000", initialise("02"))
}

func TestFirmware(t *testing.T) {
	for version, want := range map[string]string{"": "FF0305", "3.2": "FF0302", "4.1": "FF0401"} {
		b := blank(t, applet.Options{Quirks: applet.Quirks{Firmware: version}})
		if control := b.want("9000", selectIt); !bytes.HasSuffix(control, unhex(want)) {
			t.Errorf("%q: %X", version, control)
		}
	}
	if _, err := applet.New(applet.Options{Quirks: applet.Quirks{Firmware: "new"}}); err == nil {
		t.Error("took a version that is none")
	}
	// Before 2.0 a blank card says that its user PIN is invalid.
	b := blank(t, applet.Options{Quirks: applet.Quirks{Firmware: "1.2"}})
	b.want("9000", selectIt)
	b.want("6984", "00200081")
	b.want("6A88", "00200088")
	// From 4.0 on a card without shares says something else about its DKEK.
	b = blank(t, applet.Options{Quirks: applet.Quirks{Firmware: "4.0"}})
	b.want("9000", selectIt)
	b.want("9000", initialise(""))
	b.want("6A86", "8052000000")
	// 3.1 unwraps AES keys, and others only without a list.
	b = ready(t, applet.Options{Quirks: applet.Quirks{Firmware: "3.1"}})
	for slot, c := range []struct{ make, unwrap string }{{pair(1, ecList), "6F00"}, {pair(2, ""), "9000"}, {"004803B206 9104 10111892", "9000"}} {
		b.want("9000", c.make)
		blob := b.want("9000", fmt.Sprintf("8072%02X92000000", slot+1))
		b.want(c.unwrap, fmt.Sprintf("8074%02X9300%04X%X", slot+11, len(blob), blob))
	}
}

// A key that is too long for one command is unwrapped from a file.
func TestUnwrapFromAFile(t *testing.T) {
	b := ready(t, applet.Options{})
	b.want("6A80", "80740293")
	b.want("9000", pair(1, ecList))
	blob := b.want("9000", "80720192000000")
	write := func(at int, part []byte) {
		data := cvc.Append([]byte{0x54, 2, byte(at >> 8), byte(at)}, 0x53, part)
		b.want("9000", fmt.Sprintf("00D72F1000%04X%X", len(data), data))
	}
	half := len(blob) / 2
	write(0, blob[:half])
	b.want("6A80", "80740293")
	write(half, blob[half:])
	b.want("9000", "80740293")
	b.want("9000", "8068027020"+digest("a message")+"00")
}

// A card may write a description of its own over that of the host.
func TestDescribes(t *testing.T) {
	b := ready(t, applet.Options{Quirks: applet.Quirks{Describes: true}})
	b.want("9000", "00D7C401 08 54020000 53026162")
	b.want("9000", pair(1, ecList))
	own := b.want("6282", "00B1C401 04 54020000 00")
	if !bytes.Contains(own, []byte("CARD1")) || own[0] != 0xA0 {
		t.Errorf("described as %X", own)
	}
	blob := b.want("9000", "80720192000000")
	b.want("9000", fmt.Sprintf("8074029300%04X%X", len(blob), blob))
	if own := b.want("6282", "00B1C402 04 54020000 00"); !bytes.Contains(own, []byte("CARD2")) {
		t.Errorf("described as %X", own)
	}
}

func TestUses(t *testing.T) {
	b := ready(t, applet.Options{Quirks: applet.Quirks{Uses: 2}})
	b.want("9000", pair(1, ecList))
	b.want("9000", pair(2, ecList))
	sign := func(slot int) string { return fmt.Sprintf("8068%02X7020", slot) + digest("a message") + "00" }
	b.want("9000", sign(1))
	b.want("9000", sign(1))
	b.want("6984", sign(1))
	b.want("9000", sign(2))
}

// A card takes its time for a signature, and none to make a key.
func TestUseTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const takes = 30 * time.Millisecond
		began := time.Now()
		b := ready(t, applet.Options{UseTime: takes})
		b.want("9000", pair(1, ecList))
		b.want("9000", "8068017020"+digest("a message")+"00")
		if took := time.Since(began); took != takes {
			t.Errorf("it took %v", took)
		}
	})
}

// A reader drops what is too long, and says nothing.
func TestReaderDrops(t *testing.T) {
	b := ready(t, applet.Options{Quirks: applet.Quirks{MaxCommand: 600, MaxAnswer: 300, NoChains: true}})
	content := bytes.Repeat([]byte("0123456789"), 50)
	data := cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, content)
	b.want("9000", fmt.Sprintf("00D7CF0100%04X%X", len(data), data))
	if got := b.want("9000", "00B1CF01000004 54020000 01F4"); !bytes.Equal(got, content[:298]) {
		t.Errorf("%d bytes of 500", len(got))
	}
	data = append(data, content...)
	b.want("6700", fmt.Sprintf("00D7CF0100%04X%X", len(data), data))
	b.want("6884", "10D7CF01 04 54020000")
}

// A new card may have a longer name, and a request in front of its certificate. Its folder keeps
// both, and has a file with the quirks.
func TestQuirksInAFolder(t *testing.T) {
	dir := t.TempDir()
	write := func(text string) {
		if err := os.WriteFile(filepath.Join(dir, "quirks.json"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(`{"long_holder": true, "request_first": true, "firmware": "3.3"}`)
	serial := ""
	for range 2 {
		card, err := applet.Open(applet.Options{Dir: dir})
		if err != nil {
			t.Fatal(err)
		}
		b := &bench{card, t}
		if control := b.want("9000", selectIt); !bytes.HasSuffix(control, unhex("0303")) {
			t.Errorf("control information %X", control)
		}
		file := b.want("6282", "00B12F02000004 54020000 0800")
		request, rest, err := cvc.Parse(file)
		if err != nil || file[0] != 0x67 || len(request.Holder) != 20 || request.Holder[:15] != b.Serial() || serial != "" && serial != b.Serial() {
			t.Errorf("%+v, %v, of %s", request, err, b.Serial())
		}
		if certificate, _, err := cvc.ParseCertificate(rest); err != nil || certificate.Holder != request.Holder {
			t.Errorf("%+v, %v", certificate, err)
		}
		serial = b.Serial()
		card.Close()
	}
	write(`{"unknown": true}`)
	if _, err := applet.Open(applet.Options{Dir: dir}); !errors.Is(err, hsm.ErrStorage) {
		t.Errorf("an unknown quirk: %v", err)
	}
}
