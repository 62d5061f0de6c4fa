package pkcs11

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

// recorded returns requests as programs sent them, each with the version that the client
// offered. They were recorded with p11-kit 0.24.1 under pkcs11-tool, p11tool and ssh-keygen,
// and with 0.25.5 under pkcs11-tool.
func recorded(t testing.TB) (offered []byte, bodies [][]byte) {
	t.Helper()
	content, err := os.ReadFile("testdata/requests.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(content)) {
		version, text, _ := strings.Cut(strings.TrimSpace(line), " ")
		body, err := hex.DecodeString(text)
		if err != nil {
			t.Fatal(err)
		}
		offered, bodies = append(offered, version[0]-'0'), append(bodies, body)
	}
	return offered, bodies
}

// busy returns an application whose session 1 is searching, hashing, signing and verifying.
func busy(t testing.TB, offered byte) *application {
	t.Helper()
	a := &application{Server: serverOf(t, Config{Custodian: newFake(t)}), clientVersion: offered, sessions: map[uint64]*session{},
		secrets: map[uint64]derivedSecret{}}
	s, err := a.addSession(ckfSerialSession | ckfRWSession)
	if err != nil {
		t.Fatal(err)
	}
	found, err := a.find(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	key, err := a.object(found[0])
	if err != nil {
		t.Fatal(err)
	}
	m := mechanism{kind: ckmECDSASHA256, mechanismInfo: mechanisms[ckmECDSASHA256]}
	s.searching, s.found = true, found
	s.signing, s.verifying = newSigning(m, key), newSigning(m, key)
	s.digesting = m.dataHash.New()
	return a
}

// checkAnswer fails the test if a client could not read the answer, and returns its return
// value.
func checkAnswer(t interface{ Errorf(string, ...any) }, request, answer []byte) returnValue {
	d := decoder{rest: answer}
	call, signature := d.uint32(), string(d.bytes())
	if call == 0 {
		value := returnValue(d.uint64())
		if signature != "u" || d.malformed || len(d.rest) > 0 || value == ckrOK {
			t.Errorf("to %x: a malformed error: %x", request, answer)
		}
		return value
	}
	if d.malformed || call != binary.BigEndian.Uint32(request) || signature != calls[call].response {
		t.Errorf("to %x: %x", request, answer)
	}
	return ckrOK
}

// Every request gets an answer that clients can read.
func FuzzAnswer(f *testing.F) {
	offered, bodies := recorded(f)
	for i := range bodies {
		f.Add(offered[i], bodies[i])
		f.Add(byte(2), bodies[i])
	}
	f.Add(byte(2), []byte("\x00\x00\x00\x29\x00\x00\x00\x03ufy\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x20"))
	f.Fuzz(func(t *testing.T, offered byte, body []byte) {
		a := busy(t, offered)
		for range 2 {
			checkAnswer(t, body, a.handleRequest(t.Context(), body, nil))
		}
	})
}

// Recorded requests are accepted. They are refused if they are cut short or have a byte more.
func TestRecordedRequests(t *testing.T) {
	offered, bodies := recorded(t)
	for i, body := range bodies {
		if answer := checkAnswer(t, body, busy(t, offered[i]).handleRequest(t.Context(), body, nil)); answer == ckrArgumentsBad {
			t.Errorf("%x is refused as malformed", body)
		}
	}
	applications := []*application{busy(t, 0), busy(t, 1)}
	rapid.Check(t, func(t *rapid.T) {
		i := rapid.IntRange(0, len(bodies)-1).Draw(t, "request")
		end := rapid.IntRange(0, len(bodies[i])-1).Draw(t, "end")
		for _, changed := range [][]byte{bodies[i][:end], append(slices.Clone(bodies[i]), 0)} {
			if checkAnswer(t, append(changed, 0, 0, 0, 0), applications[offered[i]].handleRequest(t.Context(), changed, nil)) == ckrOK {
				t.Errorf("%x is answered without an error", changed)
			}
		}
	})
}

func TestTemplatesTravel(t *testing.T) {
	kinds := []attributeType{ckaClass, ckaToken, ckaLabel, ckaID, ckaStartDate, ckaSign, ckaModulusBits, ckaValue, ckaPixelX, ckaAllowedMechanisms, 0x80000001}
	rapid.Check(t, func(t *rapid.T) {
		var wanted template
		for _, kind := range rapid.SliceOfDistinct(rapid.SampledFrom(kinds), rapid.ID).Draw(t, "types") {
			size := map[valueEncoding]int{encodingBool: 1, encodingNumber: 8}[kind.encoding()]
			if kind.encoding() == encodingBytes {
				size = rapid.IntRange(0, 300).Draw(t, "size")
			}
			value := rapid.SliceOfN(rapid.Byte(), size, size).Draw(t, "value")
			if kind.encoding() == encodingBool {
				value[0] &= 1
			}
			wanted = append(wanted, attribute{kind, value})
		}
		var e encoder
		e.uint32(uint32(len(wanted)))
		for _, a := range wanted {
			if e.attribute(a); a.kind.encoding() == encodingMechanisms {
				e.uint32(0)
			}
		}
		d := decoder{rest: e.body}
		got := d.template()
		if d.malformed || len(d.rest) > 0 ||
			!slices.EqualFunc(got, wanted, func(a, b attribute) bool { return a.kind == b.kind && bytes.Equal(a.value, b.value) }) {
			t.Fatalf("%x became %x, with %d bytes left", wanted, got, len(d.rest))
		}
	})
}

func TestTemplatesAreBounded(t *testing.T) {
	nested := []byte{0, 0, 0, 0}
	for depth := 1; depth < 10; depth++ {
		d := decoder{rest: nested}
		if d.template(); d.malformed != (depth > maxTemplateDepth) {
			t.Errorf("%d nested templates: malformed is %t", depth, d.malformed)
		}
		var e encoder
		e.uint32(1)
		e.uint32(uint32(ckaWrapTemplate))
		e.byte(1)
		e.uint32(0)
		nested = append(e.body, nested...)
	}
	var e encoder
	e.uint32(maxAttributes + 1)
	for i := range maxAttributes + 1 {
		e.attribute(attribute{0x80000000 + attributeType(i), nil})
	}
	if d := (decoder{rest: e.body}); d.template() != nil || !d.malformed {
		t.Errorf("%d attributes are accepted", maxAttributes+1)
	}
}

func TestMessages(t *testing.T) {
	long := make([]byte, 12+maxMessage+1)
	binary.BigEndian.PutUint32(long, 7)
	binary.BigEndian.PutUint32(long[8:], maxMessage+1)
	from := bytes.NewReader(append(long, appendMessage(nil, message{8, []byte("body")})...))
	if m, err := readMessage(from); m.number != 7 || !errors.Is(err, errTooLong) {
		t.Errorf("a message that is too long: number %d, %v", m.number, err)
	}
	if m, err := readMessage(from); m.number != 8 || string(m.body) != "body" || err != nil {
		t.Errorf("the one after it: number %d, %q, %v", m.number, m.body, err)
	}
	whole := appendMessage(nil, message{8, []byte("body")})
	for end := range whole {
		want := io.ErrUnexpectedEOF
		if end == 0 {
			want = io.EOF
		}
		if _, err := readMessage(bytes.NewReader(whole[:end])); err != want {
			t.Errorf("%d of %d bytes: %v, want %v", end, len(whole), err, want)
		}
	}
}

func TestTextsHaveTheirSize(t *testing.T) {
	for _, text := range []string{"", "short", "just as long", "longer than there is room", "zwölf Küche"} {
		var e encoder
		e.text(text, 12)
		if d := (decoder{rest: e.body}); len(d.bytes()) != 12 || len(d.rest) > 0 {
			t.Errorf("%q is written as %x", text, e.body)
		}
	}
}
