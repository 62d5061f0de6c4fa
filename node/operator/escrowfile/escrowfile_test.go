package escrowfile

import (
	"archive/zip"
	"bytes"
	"fmt"
	"math/rand"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
)

// sample returns an escrow file with the given cluster ID, key check value and time.
func sample(t testing.TB, cluster, kcv byte, made int64) []byte {
	files, skipped := List("../../../dkek/escrow/testdata")
	if len(files) == 0 {
		t.Fatal(skipped)
	}
	f := files[0]
	f.Sharing.Plan.Cluster, f.Sharing.Plan.KCV, f.Time = dkek.ClusterID{cluster}, dkek.KCV{kcv}, made
	content, err := f.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return content
}

func TestPickEscrow(t *testing.T) {
	first, rebuilt, rekeyed := sample(t, 1, 1, 10), sample(t, 2, 1, 20), sample(t, 2, 2, 30)
	type files = map[string][]byte
	for name, row := range map[string]struct {
		files          files
		kcv            byte
		want, wantText string
	}{
		"rebuild and rekey": {files{"a": first, "b": rekeyed, "c": rebuilt}, 0, "b", "using the escrow file b"},
		"former DKEK":       {files{"a": first, "b": rekeyed, "c": rebuilt}, 1, "c", "using the escrow file c"},
		"unrelated":         {files{"a": first, "b": rekeyed}, 0, "", "several clusters"},
		"damaged":           {files{"a": first, "b.escrow": rebuilt[:700]}, 0, "a", "may be the escrow file you need: b.escrow"},
		"gzip":              {files{"a": first, "b.escrow.gz": []byte("\x1f\x8b")}, 0, "a", "you need: b.escrow.gz"},
		"only an archive":   {files{"alice.zip": zipped("alice", first)}, 0, "", "no escrow file"},
		"encrypted":         {files{"a": first, "B.ESCROW.gpg": []byte("?")}, 0, "a", "you need: B.ESCROW.gpg"},
		"partial download":  {files{"a": first, "download": rebuilt[:700]}, 0, "a", "you need: download"},
		"empty":             {nil, 0, "", "no escrow file"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			for name, content := range row.files {
				if err := os.WriteFile(name, content, 0o600); err != nil {
					t.Fatal(err)
				}
			}
			var output string
			say := func(format string, args ...any) { output += fmt.Sprintf(format, args...) }
			got, err := Select(say, ".", PreferDKEK(dkek.KCV{row.kcv}.String()))
			if got.Path != row.want || !strings.Contains(fmt.Sprint(output, err), row.wantText) {
				t.Errorf("got %q, %v, and the output %q", got.Path, err, output)
			}
		})
	}
}

func TestARehearsalDoesNotOutdateAnEscrowFile(t *testing.T) {
	for name, row := range map[string]struct {
		cluster, kcv    byte
		successor, want string
	}{
		"own cluster":          {cluster: 1, kcv: 2, want: "newer set"},
		"known successor":      {cluster: 2, kcv: 2, successor: dkek.ClusterID{2}.String(), want: "newer set"},
		"rehearsal":            {cluster: 2, kcv: 2},
		"from an older backup": {cluster: 2, kcv: 1},
	} {
		dir := t.TempDir()
		writeFile(t, dir+"/former", sample(t, 1, 1, 10))
		f := must(Parse(dir+"/current", sample(t, 1, 2, 20)))
		later := must(Parse("", sample(t, row.cluster, row.kcv, 30)))
		later.Sharing.Plan.Attempt++
		writeFile(t, dir+"/later", must(later.Encode()))
		got := f.OutdatedWarning(t.Context(), func(string) func() { return func() {} }, row.successor)
		if !strings.Contains(got, row.want) || (got == "") != (row.want == "") {
			t.Errorf("%s: got the warning %q", name, got)
		}
	}
}

// zipped returns a zip archive with one file.
func zipped(name string, content []byte) []byte {
	var archive bytes.Buffer
	w := zip.NewWriter(&archive)
	must(must(w.Create(name)).Write(content))
	w.Close()
	return archive.Bytes()
}

func TestAHiddenEscrowFileMattersUntilItIsCopied(t *testing.T) {
	dir, content := t.TempDir(), sample(t, 1, 1, 10)
	writeFile(t, dir+"/.a", content)
	if _, err := Select(t.Logf, dir); err == nil || !strings.Contains(err.Error(), dir+"/.a") {
		t.Errorf("the error does not name the hidden file: %v", err)
	}
	writeFile(t, dir+"/a", content)
	var output string
	_, err := Select(func(format string, args ...any) { output += fmt.Sprintf(format, args...) }, dir)
	if err != nil || strings.Contains(output, "warning") {
		t.Errorf("got %v and the output %q", err, output)
	}
}

func writeFile(t *testing.T, name string, content []byte) {
	if err := os.WriteFile(name, content, 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestPickAmongHundredsOfEscrowFiles(t *testing.T) {
	dir, say := t.TempDir(), func(string, ...any) {}
	for i := range 200 {
		writeFile(t, fmt.Sprint(dir, "/", i), sample(t, 1, 1, int64(i+1)))
	}
	if got, err := Select(say, dir); got.Path != dir+"/199" {
		t.Errorf("got %q, %v", got.Path, err)
	}
	writeFile(t, dir+"/foreign", sample(t, 2, 2, 999))
	if _, err := Select(say, dir); strings.Count(fmt.Sprint(err), "KCV") != 2 {
		t.Errorf("want an error that names one file of each cluster, got %.500v", err)
	}
}

func TestRetirementAdviceSparesFilesThatMayBeNeeded(t *testing.T) {
	dir := t.TempDir()
	writeFile(t, dir+"/old.escrow", sample(t, 1, 1, 10))
	writeFile(t, dir+"/new.escrow", sample(t, 1, 2, 20))
	for name, row := range map[string]struct {
		step            string
		former, current byte
		want, unwanted  string
	}{
		"retired":              {api.RekeyDone, 1, 2, "old.escrow", "new.escrow"},
		"after a drill":        {api.RekeyDone, 1, 2, "another cluster", "new.escrow"},
		"next rekey has begun": {api.RekeyDeal, 2, 2, "", "destroy"},
		"not yet rewrapped":    {api.RekeyRewrap, 1, 2, "", "destroy"},
		"node swaps the KCVs":  {api.RekeyDone, 2, 1, "", "new.escrow"},
		"no newer file":        {api.RekeyDone, 2, 3, "", "new.escrow"},
	} {
		rekey := &api.Rekey{Step: row.step, FormerKCV: dkek.KCV{row.former}.String()}
		advice := RetirementAdvice(dir, api.DKEK{KCV: dkek.KCV{row.current}.String(), Rekey: rekey}, nil)
		destroy, _, _ := strings.Cut(strings.Join(advice, "\n"), "keep the files of the current DKEK")
		if !strings.Contains(destroy, row.want) || strings.Contains(destroy, row.unwanted) {
			t.Errorf("%s: %s", name, destroy)
		}
	}
}

// The files vary until one has a checksum that itself ends in a line feed.
func TestAppendedLineEndsAreIgnored(t *testing.T) {
	random := rand.New(rand.NewSource(1))
	for content := []byte{}; !bytes.HasSuffix(content, []byte("\n")); {
		content = sample(t, 1, 1, random.Int63())
		for _, suffix := range []string{"", "\n", "\r\n"} {
			if f, err := Parse("a", []byte(string(content)+suffix)); err != nil || !bytes.Equal(f.Content, content) {
				t.Fatalf("with %q: %v", suffix, err)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(append(sample(f, 1, 1, 1), '\n'))
	f.Fuzz(func(t *testing.T, content []byte) {
		file, err := Parse("a", content)
		if rest := bytes.TrimPrefix(content, file.Content); err == nil && len(bytes.Trim(rest, "\r\n")) > 0 {
			t.Errorf("%q was ignored", rest)
		}
	})
}
