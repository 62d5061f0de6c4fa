package escrowfile

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func fileOf(person string) File {
	return must(Parse(person, must(os.ReadFile("../../../dkek/escrow/testdata/"+person+".escrow"))))
}

// numberedLines returns the text form of f without its heading.
func numberedLines(f File) []string {
	_, body, _ := strings.Cut(f.PaperText(), "\n\n")
	return slices.Collect(strings.Lines(body))
}

// People keep sheets like testdata/alice.txt for years, so it must stay readable.
func TestPaperIsReadAsPeopleTypeIt(t *testing.T) {
	f, text := fileOf("alice"), string(must(os.ReadFile("testdata/alice.txt")))
	if got := f.PaperText(); !strings.Contains(got, "age key") || !strings.Contains(got, f.Person().Recipient) {
		t.Errorf("the heading does not name the age key:\n%s", got)
	}
	for name, typed := range map[string]string{
		"unchanged":    text,
		"no heading":   strings.Join(numberedLines(f), ""),
		"lower case":   strings.ToLower(text),
		"no spaces":    strings.ReplaceAll(text, " ", ""),
		"other spaces": strings.NewReplacer("  ", ":\t", " ", "\u00a0-").Replace(text),
		"look-alikes":  strings.NewReplacer("0", "o", "1", "l", "V", "U").Replace(text),
		"scanned":      strings.NewReplacer("0", "Ø", "1 ", "| ", "1", "I").Replace(text),
		"CR":           strings.ReplaceAll(text, "\n", "\r"),
		"page break":   strings.Replace(text, "\n020", "\n01/02/2027 page 1\n\f020", 1),
	} {
		for encoding, content := range textfiletest.Variants(typed) {
			before := bytes.Clone(content)
			got, err := Parse("typed", content)
			if err != nil || !bytes.Equal(got.Content, f.Content) || !bytes.Equal(content, before) {
				t.Errorf("%s, %s: %v", name, encoding, err)
			}
		}
	}
}

func TestPaperErrorsNameTheLine(t *testing.T) {
	random, lines, foreign := rand.New(rand.NewSource(1)), numberedLines(fileOf("alice")), numberedLines(fileOf("bob"))
	for i, line := range lines {
		replaced := func(with ...string) []string { return slices.Concat(lines[:i], with, lines[i+1:]) }
		line = strings.ReplaceAll(line, " ", "")
		// A character before the number, or a mistyped number of line 001, does not prevent reading.
		at, swapped, next := numberSize+random.Intn(len(line)-1-numberSize), slices.Clone(lines), (i+1)%len(lines)
		swapped[i], swapped[next] = swapped[next], swapped[i]
		wrong := strings.Trim("8B", line[at:at+1])[:1]
		mistakes := map[string][]string{
			"missing":           replaced(),
			"repeated":          replaced(line, line),
			"swapped":           swapped,
			"wrong character":   replaced(line[:at], wrong, line[at+1:]),
			"missing character": replaced(line[:at], line[at+1:]),
			"extra character":   replaced(line[:at], wrong, line[at:]),
			"cut off":           replaced(line[:at], "\n"),
		}
		if i > 0 {
			mistakes["wrong number"] = replaced("9", line[1:])
		}
		if i > 0 && i < len(foreign) {
			mistakes["from another sheet"] = replaced(foreign[i])
		}
		for name, typed := range mistakes {
			_, err := Parse("typed", []byte(strings.Join(typed, "")))
			if !strings.Contains(fmt.Sprint(err), fmt.Sprintf("line %03d", i+1)) {
				t.Errorf("line %d, %s: %v", i+1, name, err)
			}
		}
	}
}

// paperData returns the bytes that the numbered lines of f encode.
func paperData(f File) []byte { return must(decodeLines(normalise(plainText([]byte(f.PaperText()))))) }

// wrap breaks each line of text after every width bytes.
func wrap(text string, width int, lineEnd string) (wrapped string) {
	for line := range strings.Lines(text) {
		for chunk := range slices.Chunk([]byte(strings.TrimSuffix(line, "\n")), width) {
			wrapped += string(chunk) + lineEnd
		}
	}
	return wrapped
}

// layouts returns text in the forms that people and programs produce. Each retains the line numbers.
func layouts(text string) map[string][]byte {
	joined := strings.ReplaceAll(text, "\n", " ")
	return map[string][]byte{
		"wrapped":           []byte(wrap(text, 60, "\n")),
		"one per line":      []byte(wrap(text, 1, "\n")),
		"joined":            []byte(joined),
		"joined, no spaces": []byte(strings.ReplaceAll(joined, " ", "")),
		"refilled, quoted":  []byte(wrap(joined, 71, "\r\n> ")),
	}
}

func TestPaperIsReadInAnyLayout(t *testing.T) {
	f := fileOf("alice")
	text := f.PaperText()
	forms := layouts(text)
	forms["table"] = []byte(strings.NewReplacer("  ", " | ", "\n", " |\n| ").Replace(text))
	forms["no numbers"] = regexp.MustCompile(`(?m)^\d{3} `).ReplaceAll([]byte(text), nil)
	forms["short numbers"] = regexp.MustCompile(`(?m)^0+`).ReplaceAll([]byte(text), nil)
	for name, content := range forms {
		if got, err := Parse("typed", content); err != nil || !bytes.Equal(got.Content, f.Content) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestADocumentMustBeSavedAsPlainText(t *testing.T) {
	text := fileOf("alice").PaperText()
	for name, content := range map[string][]byte{
		"RTF":  []byte(`{\rtf1\ansi ` + strings.NewReplacer("\n", `\par `, " ", `\'a0`).Replace(text) + "}"),
		"HTML": []byte("<html>" + strings.NewReplacer("\n", "<br>", " ", "&nbsp;").Replace(text)),
		"Word": zipped("word/document.xml", []byte(text)),
	} {
		_, err := Parse("typed", content)
		if !strings.Contains(hints.ForError(err), "as plain text") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestPaperErrorsNameTheLineInAnyLayout(t *testing.T) {
	lines := numberedLines(fileOf("alice"))
	for want, typed := range map[string][]string{
		"line 001 is mistyped":               slices.Concat([]string{strings.Replace(lines[0], "040", "050", 1)}, lines[1:]),
		"mistyped or missing: line 007":      slices.Concat(lines[:6], lines[7:]),
		"line 007 appears twice":             slices.Concat(lines[:7], lines[6:]),
		"line 007 must come before line 008": slices.Concat(lines[:6], lines[7:8], lines[6:7], lines[8:]),
	} {
		text := strings.Join(typed, "")
		forms := layouts(text)
		forms["no numbers"] = regexp.MustCompile(`(?m)^\d{3} `).ReplaceAll([]byte(text), nil)
		for name, content := range forms {
			if _, err := Parse("typed", content); !errors.Is(err, errPaper) || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %v, want %q", name, err, want)
			}
		}
	}
}

func TestOnlyPaperIsTakenForPaper(t *testing.T) {
	heading, _, _ := strings.Cut(fileOf("alice").PaperText(), "\n\n")
	for content, want := range map[string]bool{
		wrap(heading, 7, "\n"):                                  true,
		numberedLines(fileOf("alice"))[20]:                      true,
		strings.Repeat("0a1b 2c3d ", 50):                        false,
		strings.Repeat("some text with four ", 50):              false,
		string(zipped("word/document.xml", []byte("a letter"))): false,
	} {
		if _, err := Parse("typed", []byte(content)); errors.Is(err, errPaper) != want || strings.Contains(err.Error(), "zip") {
			t.Errorf("%.30q: %v", content, err)
		}
	}
}

// checkDamagedPaper checks that text, a damaged form of f, yields either f or an error that quotes none of its groups.
func checkDamagedPaper(t *testing.T, f File, lines []string, text []byte) {
	got, err := Parse("typed", text)
	if err == nil && !bytes.Equal(got.Content, f.Content) {
		t.Fatalf("another share was read from %q", text)
	}
	for _, group := range strings.Fields(strings.Join(lines, "")) {
		if len(group) == 4 && strings.Contains(fmt.Sprint(err), " "+group) {
			t.Fatalf("the error quotes the share: %v", err)
		}
	}
}

func TestRandomLayoutsAreReadAndRandomDamageIsDetected(t *testing.T) {
	random := rand.New(rand.NewSource(1))
	separators := []string{" ", "\n", "\r\n", "\t", "-", "\n> ", "\u00a0", "=\n", "\u200b"}
	for range 200 {
		// The time changes the data of line 001, and so every checksum.
		f := must(Parse("sample", sample(t, 1, 1, random.Int63n(1<<uint(1+random.Intn(42))))))
		lines := numberedLines(f)
		var text []byte
		density := 1 + random.Intn(80)
		for _, c := range []byte(strings.Join(strings.Fields(f.PaperText()), "")) {
			if random.Intn(density) == 0 {
				text = append(text, separators[random.Intn(len(separators))]...)
			}
			text = append(text, c)
		}
		if got, err := Parse("typed", text); err != nil || !bytes.Equal(got.Content, f.Content) {
			t.Fatalf("%v: %q", err, text)
		}
		at, from, size := random.Intn(len(text)-60), random.Intn(len(text)-60), random.Intn(60)
		damaged := slices.Concat(text[:at], text[from:from+size], text[at+random.Intn(60):])
		checkDamagedPaper(t, f, lines, damaged)
		if _, err := Parse("typed", damaged); err != nil && !errors.Is(err, errPaper) {
			t.Fatalf("the text is not recognised: %v", err)
		}
	}
}

// FuzzDamagedPaper replaces a part of a correct text.
func FuzzDamagedPaper(f *testing.F) {
	file := fileOf("alice")
	lines := numberedLines(file)
	text := []byte(strings.Join(lines, ""))
	f.Add(uint16(100), uint8(0), []byte("\n"))
	f.Add(uint16(0), uint8(70), []byte(numberedLines(fileOf("bob"))[0]))
	f.Fuzz(func(t *testing.T, position uint16, size uint8, replacement []byte) {
		at := int(position) % len(text)
		checkDamagedPaper(t, file, lines, slices.Concat(text[:at], replacement, text[min(at+int(size), len(text)):]))
	})
}

func TestPaperIsCheckedAsAWhole(t *testing.T) {
	f := fileOf("alice")
	later, changed := paperData(f), paperData(f)
	later[0]++
	changed[paperHeaderSize-1]++
	for want, text := range map[string]string{
		"version 2":               formatLines(later),
		"the whole file does not": formatLines(changed),
		"line 001 appears twice":  f.PaperText() + fileOf("bob").PaperText(),
		": line 003, line 004":    strings.Join(slices.Delete(numberedLines(f), 2, 4), ""),
		"longer than":             f.PaperText() + strings.Repeat(" ", escrow.MaxFileSize),
	} {
		if _, err := Parse("typed", []byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestPaperRestoresEscrowsUpToTheLargest(t *testing.T) {
	random := rand.New(rand.NewSource(1))
	randomBytes := func(n int) []byte {
		b := make([]byte, n)
		random.Read(b)
		return b
	}
	for size := 3; size <= dkek.MaxHolders; size += 3 {
		f := fileOf("alice")
		ciphertextSize := len(f.Ciphertexts[0])
		plan, dealing := &f.Sharing.Plan, dkek.Dealing{}
		f.People, plan.Holders, plan.Dealers, f.Sharing.Dealings = nil, nil, nil, nil
		f.ClusterName, f.Ciphertexts = strings.Repeat("é", 113+size), nil
		for i := range size {
			f.Ciphertexts = append(f.Ciphertexts, randomBytes(ciphertextSize))
			f.PersonName = fmt.Sprintf("%0*d", dkek.MaxPersonNameLen, i)
			recipient := must(testage.GenerateIdentity()).Recipient().String()
			f.People = append(f.People, dkek.Person{Name: f.PersonName, Recipient: recipient})
			dealing.X = append(dealing.X, byte(i+1))
		}
		dkek.SortPeople(f.Ceremony, f.People)
		for i, person := range f.People {
			dealer := dkek.Holder{Node: dkek.NodeID{byte(i + 1)}, Fingerprint: dkek.Fingerprint{byte(i + 1)}}
			plan.Holders, plan.Dealers = append(plan.Holders, person.Holder(f.Ceremony)), append(plan.Dealers, dealer)
			dealing.Dealer, dealing.Commitments = dealer.Node, nil
			for range size {
				dealing.Commitments = append(dealing.Commitments, dkek.Hash(randomBytes(32)))
			}
			f.Sharing.Dealings = append(f.Sharing.Dealings, dealing)
		}
		f.Content = must(f.Encode())
		if got, err := Parse("typed", []byte(f.PaperText())); err != nil || !bytes.Equal(got.Content, f.Content) {
			t.Errorf("%d people and dealers: %v", size, err)
		}
	}
}

func TestListReportsMistypedPaperUnderAnyName(t *testing.T) {
	dir, lines := t.TempDir(), numberedLines(fileOf("alice"))
	writeFile(t, dir+"/good.txt", []byte(strings.Join(lines, "")))
	writeFile(t, dir+"/bad.txt", []byte(strings.Join(lines[1:], "")))
	writeFile(t, dir+"/bad.escrow", []byte(strings.Join(lines[1:], "")))
	writeFile(t, dir+"/notes.txt", []byte("001 open the safe\n"))
	files, skipped := List(dir)
	var unreadable []error
	for _, s := range skipped {
		unreadable = append(unreadable, s.Err)
	}
	if len(files) != 1 || len(unreadable) != 2 || strings.Count(fmt.Sprint(unreadable), "line 001") != 2 {
		t.Errorf("got %v and %v", files, unreadable)
	}
}

// FuzzPaper uses its input both as text and as the data of correct lines, which gets it past the checksums.
func FuzzPaper(f *testing.F) {
	f.Add([]byte(fileOf("alice").PaperText()))
	f.Add(paperData(fileOf("alice")))
	for _, content := range layouts(fileOf("alice").PaperText()) {
		f.Add(content)
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		for _, content := range [][]byte{input, []byte(formatLines(input[:min(len(input), maxLines*bytesPerLine)]))} {
			if file, err := Parse("typed", content); err == nil && !bytes.Equal(must(file.Encode()), file.Content) {
				t.Error("the content is not the encoding of the parsed file")
			}
		}
	})
}
