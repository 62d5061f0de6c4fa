package applet_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rsa"
	"fmt"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// A command has the same effect whether it is short, extended or a chain. An answer that
// is too long comes in pieces.
func TestForms(t *testing.T) {
	b := ready(t, applet.Options{})
	content := bytes.Repeat([]byte("0123456789"), 60)
	data := cvc.Append([]byte{0x54, 0x02, 0, 0}, 0x53, content)
	b.want("9000", fmt.Sprintf("00D7CF01 00%04X%X", len(data), data))
	b.want("9000", "00E4020002CF01")
	rest := data
	for len(rest) > 200 {
		b.want("9000", fmt.Sprintf("10D7CF01 C8%X", rest[:200]))
		rest = rest[200:]
	}
	b.want("9000", fmt.Sprintf("00D7CF01 %02X%X", len(rest), rest))
	if got := b.want("9000", "00B1CF01000004540200000258"); !bytes.Equal(got, content) {
		t.Errorf("an extended read: %d bytes", len(got))
	}
	got, status := b.send("00B1CF010454020000") // without a length: the whole file, in pieces
	for status[:2] == "61" {
		var more []byte
		more, status = b.send("00C00000" + "80")
		got = append(got, more...)
	}
	if status != "9000" || !bytes.Equal(got, content) {
		t.Errorf("in pieces: %d bytes, %s", len(got), status)
	}
	b.want("6985", "00C0000000")
	if got := b.want("9000", "00B1CF01 04 54020005 03"); string(got) != "567" {
		t.Errorf("got %q", got)
	}
	if got := b.want("6282", "00B1CF01 04 54020255 05"); string(got) != "789" {
		t.Errorf("got %q", got)
	}
	b.want("6B00", "00B1CF01 04 54020259 05")
	b.want("9000", "10D7CF01 04 54020000")
	b.want("6883", "00B1CF01 04 54020000 05")
	b.want("6D00", "00FF0000")
	b.want("6E00", "A0FF0000")
	b.want("6882", "0C20008100")
	for _, bad := range []string{"", "00", "00A404", "00A404000000", "00A404000000020102030405", "00A4040003 0102", "00D7CF0100"} {
		if _, status := b.send(bad); status != "6700" && status != "6A80" {
			t.Errorf("%q: %s", bad, status)
		}
	}
	b.want("6700", fmt.Sprintf("00D7CF01 00%04X%0*d", 1300, 2600, 0)) // longer than the buffer
}

func TestFiles(t *testing.T) {
	b := ready(t, applet.Options{})
	b.want("6A82", "00B12F03 04 54020000 00")
	b.want("9000", "00D72F03 08 54020000 53026162")
	b.want("9000", "00D72F03 08 54020002 53026364")
	b.want("6B00", "00D72F03 08 54020005 53026364")
	if got := b.want("6282", "00B12F03 04 54020000 00"); string(got) != "abcd" {
		t.Errorf("got %q", got)
	}
	// Selecting or naming a file makes it the file of later commands.
	if got := b.want("9000", "00A40000022F0300"); !bytes.Contains(got, unhex("80020004")) {
		t.Errorf("file control information %X", got)
	}
	b.want("9000", "00D70000 08 54020004 53026566")
	if got := b.want("6282", "00B10000 04 54020000 00"); string(got) != "abcdef" {
		t.Errorf("got %q", got)
	}
	b.want("9000", "00D7CD01 08 54020000 53026162") // private data
	b.want("9000", "00D7C901 08 54020000 53026162")
	b.want("6985", "00D72F02 08 54020000 53026162")
	b.want("6985", "00D7CC01 08 54020000 53026162")
	b.want("9000", selectIt)
	b.want("6982", "00B1CD01 04 54020000 00")
	b.want("6282", "00B1C901 04 54020000 00")
	b.want("6A82", "00A40000024F0300")
	b.login()
	b.want("9000", "00E4020002CD01")
	b.want("6A82", "00E4020002CD01")
	b.want("6A82", "00E40200022F02")
}

// A request proves that the card has the private half, and names the card.
func TestRequest(t *testing.T) {
	b := ready(t, applet.Options{})
	answer := b.want("9000", pair(1, ecList))
	request, err := cvc.ParseRequest(answer)
	if err != nil {
		t.Fatal(err)
	}
	if err := request.Check(request.Public); err != nil || request.Holder != "UTKEY00001" || request.Authority != "UTCA00001" {
		t.Errorf("%+v: %v", request, err)
	}
	if stored := b.want("9000", fmt.Sprintf("00B1CE010000045402000 0%04X", len(answer))); !bytes.Equal(stored, answer) {
		t.Error("the file of the public half differs from the answer")
	}
	signature := b.want("9000", "8068017020"+digest("a message")+"00")
	if !ecdsa.VerifyASN1(request.Public.(*ecdsa.PublicKey), unhex(digest("a message")), signature) {
		t.Error("the signature does not verify under the request's key")
	}
	root, err := cvc.ParseRoot(applet.TestRoot())
	if err != nil || !root.ForTests() {
		t.Fatalf("the test root: %+v, %v", root, err)
	}
	statement, err := root.Verify(answer, b.want("6282", "00B12F0200000454020000 0800"))
	if err != nil || statement.Serial != b.Serial() {
		t.Errorf("the card's statement: %+v, %v", statement, err)
	}
}

func TestRSA(t *testing.T) {
	b := ready(t, applet.Options{})
	data := cvc.Append([]byte{0x5F, 0x29, 1, 0}, 0x42, []byte("UTCA00001"))
	data = cvc.Append(data, 0x7F49, cvc.RequestRSA(1024))
	data = cvc.Append(data, 0x5F20, []byte("UTKEY00001"))
	request, err := cvc.ParseRequest(b.want("9000", fmt.Sprintf("00460100 00%04X%X0000", len(data), data)))
	if err != nil || request.Check(request.Public) != nil {
		t.Fatal(err)
	}
	public := request.Public.(*rsa.PublicKey)
	input := make([]byte, 128)
	input[127] = 2
	for _, command := range []string{"80680120", "80620121"} {
		out := b.want("9000", command+fmt.Sprintf("80%X00", input))
		back := new(big.Int).Exp(new(big.Int).SetBytes(out), big.NewInt(int64(public.E)), public.N)
		if len(out) != 128 || back.Int64() != 2 {
			t.Errorf("%s is not the private operation", command)
		}
	}
	b.want("6A80", "80680120"+fmt.Sprintf("7F%X00", input[1:]))
	b.want("6A80", "80680120"+fmt.Sprintf("80%X00", public.N.Bytes()))
}

// The effect of an answered command is still there after a loss of power.
func TestStoredBeforeAnswered(t *testing.T) {
	dir := t.TempDir()
	card, err := applet.Open(applet.Options{Dir: dir})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { card.Close() })
	if _, err := applet.Open(applet.Options{Dir: dir}); err == nil {
		t.Fatal("opened twice")
	}
	b := &bench{card, t}
	shares := "8052000020" + digest("share") + "00"
	blob := []byte(nil)
	for i, command := range []string{
		selectIt, initialise("02"), "0020008106" + "303030303030", "0020008106363438323139", shares, shares,
		pair(1, ecList), pair(2, ecList), "00D7C401 08 54020000 53026162", "00E4020002CC02", "004803B206 9104 10111892",
		"00D7C401 08 54020002 53026162", "00E4020002CE01", "80720192000000", "unwrap",
		"00240081 0D 363438323139 31323334353637", "0020008106" + "303030303030", initialise("02"),
	} {
		if command == "unwrap" {
			command = fmt.Sprintf("8074049300%04X%X", len(blob), blob)
		}
		blob, _ = b.send(command)
		// A copy of the folder is what a power cut at this moment would leave.
		copied := filepath.Join(t.TempDir(), "card")
		if err := os.CopyFS(copied, os.DirFS(dir)); err != nil {
			t.Fatal(err)
		}
		again, err := applet.Open(applet.Options{Dir: copied})
		if err != nil {
			t.Fatalf("after command %d: %v", i, err)
		}
		c := &bench{again, t}
		c.want("9000", selectIt)
		if c.Serial() != b.Serial() || c.objects() != b.objects() {
			t.Errorf("after command %d: %s, want %s", i, c.objects(), b.objects())
		}
		if _, in := b.send("00200081"); in == "9000" { // the check value is shown only after login
			if _, status := c.send("0020008106363438323139"); status != "9000" {
				c.want("9000", "0020008107"+"31323334353637")
			}
		}
		for _, ask := range []string{"00200088", "8052000000"} {
			was, wasStatus := b.send(ask)
			if is, isStatus := c.send(ask); !bytes.Equal(is, was) || isStatus != wasStatus {
				t.Errorf("after command %d: %s is %X %s, was %X %s", i, ask, is, isStatus, was, wasStatus)
			}
		}
		again.Close()
	}
}

func FuzzTransmit(f *testing.F) {
	for _, seed := range []string{
		selectIt, initialise("02"), pair(1, ecList), "0020008106363438323139", "80580000000000", "00B12F020454020000 00", "10D7CF01 04 54020000",
	} {
		command := unhex(seed)
		f.Add(append([]byte{byte(len(command) >> 8), byte(len(command))}, command...))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		b := ready(t, applet.Options{Memory: 8 << 10})
		// Each command follows its length.
		for n := 0; len(data) >= 2 && n < 8; n++ {
			size := min(int(data[0])<<8|int(data[1]), len(data)-2)
			command := data[2 : 2+size]
			data = data[2+size:]
			if len(command) > 2 && command[1]&0xFE == 0x46 {
				continue // making RSA keys takes seconds
			}
			if answer := b.Transmit(command); len(answer) < 2 || len(answer) > 1234 {
				t.Fatalf("an answer of %d bytes", len(answer))
			}
		}
		b.Reset()
		b.want("9000", selectIt)
	})
}

// A folder with other content, or with damaged files, is refused.
func TestOpenRefuses(t *testing.T) {
	for file, content := range map[string]string{"identity": "no key", "seal": strings.Repeat("0", 64)} {
		dir := t.TempDir()
		card, err := applet.Open(applet.Options{Dir: dir})
		if err != nil {
			t.Fatal(err)
		}
		card.Close()
		if err := os.WriteFile(filepath.Join(dir, file), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := applet.Open(applet.Options{Dir: dir}); err == nil {
			t.Errorf("opened although its %s was replaced", file)
		}
	}
}

// A closed card cannot be selected again, whatever form of answer is requested.
func TestClosed(t *testing.T) {
	b := ready(t, applet.Options{})
	b.Close()
	for _, command := range []string{selectIt, "00A4040C0B E82B0601040181C31F0201"} {
		b.want("6F00", command)
		b.want("6D00", "00200081")
	}
}
