package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

const docs = "../../../docs"

// page is a page of the manual, with the blocks of commands that readers paste.
type page struct {
	t      *testing.T
	name   string
	blocks []*block

	content  string
	checked  []string // the names of output fences; see shows
	examples *examples
}

// block is an indented block of a page, or one that is fenced as sh. Output is fenced as text.
type block struct {
	heading, above string // the heading of its section, and the last line of text before it
	commands       string
	fenced, used   bool
}

// margin matches what comes before the text of a line: spaces, and the marker of a list item.
var margin = regexp.MustCompile(`^ *(?:\d+\. |- )?`)

func readPage(t *testing.T, name string) *page {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(docs, name))
	if err != nil {
		t.Fatal(err)
	}
	p := &page{t: t, name: name, content: string(content), examples: newExamples(string(content))}
	var heading, above, indent string
	for lines := strings.Split(string(content), "\n"); len(lines) > 0; lines = lines[1:] {
		var commands strings.Builder
		text := strings.TrimSpace(lines[0])
		switch {
		case strings.HasPrefix(text, "```"):
			indent = margin.FindString(lines[0])
			for lines = lines[1:]; strings.TrimSpace(lines[0]) != "```"; lines = lines[1:] {
				if text == "```sh" {
					fmt.Fprintln(&commands, strings.TrimPrefix(lines[0], indent))
				}
			}
		case text == "":
			for ; len(lines) > 1 && strings.HasPrefix(lines[1], indent+"    "); lines = lines[1:] {
				fmt.Fprintln(&commands, lines[1][len(indent)+4:])
			}
		case strings.HasPrefix(lines[0], "#"):
			heading, indent = strings.TrimLeft(text, "# "), ""
		default:
			above, indent = text, strings.Repeat(" ", len(margin.FindString(lines[0])))
		}
		if commands.Len() > 0 {
			p.blocks = append(p.blocks, &block{heading: heading, above: above, commands: commands.String(), fenced: text != ""})
			above = ""
		}
	}
	return p
}

// next returns the first block that the test has not used yet. It must contain the text, so a test
// follows the order of the page, and leaves out nothing.
func (p *page) next(text string) string {
	p.t.Helper()
	i := slices.IndexFunc(p.blocks, func(b *block) bool { return !b.used })
	if i < 0 {
		p.t.Fatalf("%s ends before %q", p.name, text)
	}
	if b := p.blocks[i]; !strings.Contains(b.commands, text) {
		p.t.Fatalf("%s, %q: want %q, but the next block is\n%s", p.name, b.heading, text, b.commands)
	}
	p.blocks[i].used = true
	return p.blocks[i].commands
}

// find returns the first block that contains the text, wherever it is.
func (p *page) find(text string) string {
	p.t.Helper()
	i := slices.IndexFunc(p.blocks, func(b *block) bool { return strings.Contains(b.commands, text) })
	if i < 0 {
		p.t.Fatalf("%s has no block with %q", p.name, text)
	}
	p.blocks[i].used = true
	return p.blocks[i].commands
}

// end fails if the page has a block that the test has not used, or output that it has not checked.
func (p *page) end() {
	p.t.Helper()
	for _, b := range p.blocks {
		if !b.used {
			p.t.Errorf("%s, %q: no test runs\n%s", p.name, b.heading, b.commands)
		}
	}
	for _, name := range p.uncheckedFences() {
		p.t.Errorf("%s: the test does not check the output %s", p.name, name)
	}
}

// renamed replaces a word, where a page says "do the same with your own name".
func renamed(commands, example, own string) string {
	return regexp.MustCompile(`\b`+regexp.QuoteMeta(example)+`\b`).ReplaceAllLiteralString(commands, own)
}

// substitutions is everything in which the commands of a test differ from those of the page, besides what the page
// tells its readers to rename.
func (p *place) substitutions() *strings.Replacer {
	if p.guest != nil {
		return strings.NewReplacer(
			"listen: 10.0.0.1:7400", "listen: "+p.node.Addr,
			"--listen 10.0.0.1:7400", "--listen "+p.node.Addr,
			"--listen 10.0.0.4:7400", "--listen "+p.node.Addr,
			"--transit-listen :8200", "--transit-listen "+p.transitAddress, // the guests share one network
			// the TPM: see withoutTPM
			"systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 ", "install -D -m 600 ",
			".seal /etc/keycustodian/seal.cred", ".seal /media/seal/"+p.name+".seal",
		)
	}
	return strings.NewReplacer(
		// addresses
		"listen: 10.0.0.1:7400", "listen: "+p.node.Addr,
		"--listen 10.0.0.1:7400", "--listen "+p.node.Addr,
		"--listen 10.0.0.4:7400", "--listen "+p.node.Addr,
		"--transit-listen :8200", "--transit-listen "+p.transitAddress,
		// what node setup would find out on a machine with systemd and a TPM
		"nodectl node setup", fmt.Sprintf(`nodectl node setup --config %[1]s/etc/config.yaml --dir %[1]s/data \
			--socket %[1]s/run/socket --backup-dir %[1]s/backups --seal-source credential:seal \
			--start-command 'printf "systemctl start keycustodian? "; read -r done < /dev/tty'`, p.home),
		"nodectl node hold", "nodectl node hold --config "+p.path("etc/config.yaml"),
		"nodectl device reseal", "nodectl device reseal --config "+p.path("etc/config.yaml"),
		"nodectl device pin change", "nodectl device pin change --config "+p.path("etc/config.yaml"),
		// paths
		"/etc/keycustodian", p.node.Dir,
		"/etc/systemd/system", p.path("units"),
		"/media/usb", p.path("usb"),
		"/run/keycustodian", p.path("run"),
		"/tmp/tutorial", filepath.Join(p.site.dir, "tutorial"),
		"/var/backups/keycustodian", p.path("backups"),
		"/var/lib/keycustodian", p.path("data"),
		// systemd: the test starts and stops the node (see systemctl), and the service has no user of its own
		"systemctl ", "ask_systemd ",
		"-o keycustodian ", "",
		// the TPM: the credential is not encrypted. TestTheDocumentedSealSecretSurvives runs this command with a TPM
		"systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 ", "cp ",
		// the ID that the last command printed for the approvers
		"approve ID", "approve "+p.site.ceremony,
	)
}

// shell runs a block. Variables and the current folder last until the next block at the same place.
const shell = `trap : INT # the shell ends after the command that is interrupted
ask_systemd() { printf 'systemctl %s? ' "$*"; read -r done; }
. "$HOME/.state"
set -e
eval "$1"
{ export -p; echo "cd '$PWD'"; } > "$HOME/.state"`

var (
	// question matches the end of the output of a command that waits for an answer.
	question = regexp.MustCompile(`(?:(passphrase|password)[^\n]*:|(type yes to continue|\(yes/no\)):|systemctl ([^\n]*)\?) $`)
	nodeCode = regexp.MustCompile(`(?m)^(kcnode1\.\S+)\n`)
	// approval matches the command that nodectl prints for the other operators.
	approval = regexp.MustCompile(`nodectl approve ([0-9a-f]{8,})[\s;]`)
)

// site is the machines and people of an example. They share no files.
type site struct {
	t        *testing.T
	dir      string
	places   map[string]*place
	events   chan func() // what the terminals have for the test's own goroutine
	ceremony string

	realScrypt bool // see withPeople
	transit    bool // deploy opens the Transit port, and gives app a token
	narrow     bool // new terminals have the width of a page; see shows
}

func newSite(t *testing.T) *site {
	t.Helper()
	dir, err := os.MkdirTemp("", "s") // the path of a socket must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	// Credentials are not encrypted here. TestNodeSetupWithATPM has the real program.
	if err := proctest.WriteScript(filepath.Join(dir, "systemd-creds"), "#!/bin/sh\nexec cat\n"); err != nil {
		t.Fatal(err)
	}
	return &site{t: t, dir: dir, places: map[string]*place{}, events: make(chan func())}
}

// place is a machine for a node, or the machine of a person.
type place struct {
	site       *site
	name, home string
	code       string         // what node setup has printed here; CODE-A in a page stands for that of a
	node       *proctest.Node // runs after systemctl start
	guest      *guest         // after boot: commands run there, and the node is a service of its systemd

	transitAddress string // stands for the machine's port 8200
}

// at returns the place with this name, and makes it if it is new.
func (s *site) at(name string) *place {
	s.t.Helper()
	if s.places[name] == nil {
		p := &place{site: s, name: name, home: filepath.Join(s.dir, name), transitAddress: proctest.FreeAddress(s.t)}
		p.node = &proctest.Node{
			T: s.t, Name: name, Dir: p.path("etc"), Addr: proctest.FreeAddress(s.t), APIAddress: "unix:" + p.path("run/socket"),
			Seal: p.path("credentials/seal"), Env: []string{"CREDENTIALS_DIRECTORY=" + p.path("credentials")},
		}
		for _, folder := range []string{"etc", "units", "run", "credentials"} {
			s.must(os.MkdirAll(p.path(folder), 0o700))
		}
		s.must(os.Symlink(proctest.Stick(s.t), p.path("usb")))
		s.must(os.WriteFile(p.path(".state"), nil, 0o600))
		s.t.Cleanup(p.node.Kill)
		s.places[name] = p
		placeNames.Store(p.node.Addr, name)
	}
	return s.places[name]
}

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (p *place) path(name string) string { return filepath.Join(p.home, name) }

// carry copies files, which may be patterns, into the home folder of another place.
func (p *place) carry(to *place, files ...string) {
	p.site.t.Helper()
	p.run("cp " + strings.Join(files, " ") + " " + to.home)
}

// shortenEscrowNames renames the escrow files at these places to NAME.escrow.
func (s *site) shortenEscrowNames(places ...string) {
	s.t.Helper()
	for _, name := range places {
		proctest.ShortenEscrowNames(s.t, s.at(name).home)
	}
}

// destroy ends the node, and deletes everything that the machine had.
func (p *place) destroy() {
	p.site.t.Helper()
	if p.guest != nil {
		p.guest.switchOff()
	}
	p.node.Kill()
	p.site.must(os.RemoveAll(p.home))
	delete(p.site.places, p.name)
}

// systemctl does what systemd does with docs/examples/keycustodian.service.
func (p *place) systemctl(args string) {
	p.site.t.Helper()
	switch args {
	case "daemon-reload":
	case "stop keycustodian", "disable --now keycustodian":
		p.node.Stop()
	case "restart keycustodian":
		p.node.Stop()
		fallthrough
	case "start keycustodian", "enable --now keycustodian":
		seal, err := os.ReadFile(p.path("etc/seal.cred"))
		p.site.must(errors.Join(err, os.WriteFile(p.node.Seal, seal, 0o600), os.MkdirAll(p.path("data"), 0o700)))
		p.node.Start()
		p.node.AwaitUnsealed()
	default:
		p.site.t.Fatalf("the test does not know systemctl %s", args)
	}
}

// job is a block of commands in a terminal. The test answers their questions as a person would.
type job struct {
	place    *place
	commands string
	keyboard io.Writer
	group    int // of its processes
	output   string
	answered int // how much of the output has been answered
	ended    bool
	err      error
}

// run runs commands that must succeed, and returns their output.
func (p *place) run(commands string) string {
	p.site.t.Helper()
	return p.start(commands).wait()
}

// repeat runs commands, which may fail, until their output has a match of the pattern, and returns that output.
func (p *place) repeat(commands, pattern string) (output string) {
	p.site.t.Helper()
	proctest.Eventually(p.site.t, commands+" prints "+pattern, func(context.Context) error {
		if output, _ = p.start(commands).result(); !regexp.MustCompile(pattern).MatchString(output) {
			return errors.New(output)
		}
		return nil
	})
	return output
}

// passphrase is what the person at this place types.
func (p *place) passphrase() string { return "only " + p.name + " knows this" }

// start starts commands. They are interrupted at the end of the test.
func (p *place) start(commands string) *job {
	s := p.site
	s.t.Helper()
	keyboard, terminal := proctest.OpenTerminal(s.t)
	defer terminal.Close()
	if s.narrow {
		s.must(unix.IoctlSetWinsize(int(terminal.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 40, Col: pageColumns}))
	}
	j := &job{place: p, commands: commands, keyboard: keyboard}
	for name, other := range s.places {
		commands = renamed(commands, "CODE-"+strings.ToUpper(name), other.code)
	}
	c := exec.Command("sh", "-c", shell, "sh", p.substitutions().Replace(commands))
	path := strings.Join([]string{filepath.Dir(realBinary(s.t)), s.dir, os.Getenv("PATH")}, ":")
	c.Dir, c.Env = p.home, []string{"HOME=" + p.home, "PATH=" + path, "KEYCUSTODIAN_TEST_MACHINE=" + p.home}
	if p.guest != nil {
		c = p.guest.command(append([]string{"env", "--chdir", p.home}, c.Args...)...)
		c.Env = []string{"HOME=" + p.home, "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "TERM=dumb", "SYSTEMD_PAGER="}
	}
	c.Stdin, c.Stdout, c.Stderr, c.SysProcAttr = terminal, terminal, terminal, &syscall.SysProcAttr{Setsid: true, Setctty: true}
	s.must(c.Start())
	j.group = c.Process.Pid
	tell := func(event func()) {
		select {
		case s.events <- event:
		case <-s.t.Context().Done():
		}
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for buffer := make([]byte, 4096); ; { // until no process has the terminal open
			n, err := keyboard.Read(buffer)
			if err != nil {
				break
			}
			text := string(buffer[:n])
			tell(func() { j.hear(text) })
		}
		err := c.Wait()
		tell(func() { j.ended, j.err = true, err })
	}()
	s.t.Cleanup(func() {
		j.interrupt()
		select {
		case <-ended:
		case <-time.After(proctest.SettleTime):
			syscall.Kill(-c.Process.Pid, syscall.SIGKILL)
		}
	})
	return j
}

// interrupt presses ctrl-C.
func (j *job) interrupt() *job {
	io.WriteString(j.keyboard, "\x03")
	return j
}

// kill ends running commands with SIGKILL.
func (j *job) kill() {
	j.place.site.t.Helper()
	if j.ended {
		j.place.site.t.Fatalf("ended too early %v", j)
	}
	j.place.site.must(syscall.Kill(-j.group, syscall.SIGKILL))
	j.result()
}

// hear notes output, and answers it if it ends with a question.
func (j *job) hear(text string) {
	j.output += strings.ReplaceAll(text, "\r", "")
	if found := approval.FindAllStringSubmatch(j.output[j.answered:], -1); found != nil {
		j.place.site.ceremony = found[len(found)-1][1]
	}
	if found := nodeCode.FindStringSubmatch(j.output[j.answered:]); found != nil {
		j.place.code = found[1]
	}
	asked := question.FindStringSubmatch(j.output[j.answered:])
	if j.answered = max(j.answered, strings.LastIndex(j.output, "\n")+1); asked == nil {
		return
	}
	j.answered = len(j.output)
	switch {
	case asked[1] != "":
		fmt.Fprintln(j.keyboard, j.place.passphrase())
	case asked[2] != "":
		fmt.Fprintln(j.keyboard, "yes")
	default:
		j.place.systemctl(asked[3])
		fmt.Fprintln(j.keyboard)
	}
}

// until serves all terminals of the site until the job has ended or done returns true.
func (j *job) until(done func() bool) {
	s := j.place.site
	s.t.Helper()
	for limit := time.After(proctest.SettleTime); !j.ended && !done(); {
		select {
		case event := <-s.events:
			event()
		case <-limit:
			s.t.Fatalf("not ended after %v: %v", proctest.SettleTime, j)
		}
	}
}

func (j *job) String() string {
	return fmt.Sprintf("at %s:\n%s\n%s%v", j.place.name, j.commands, j.output, cmp.Or[any](j.err, ""))
}

// await waits until the commands have printed a match of the pattern.
func (j *job) await(pattern *regexp.Regexp) *job {
	j.place.site.t.Helper()
	if j.until(func() bool { return pattern.MatchString(j.output) }); !pattern.MatchString(j.output) {
		j.place.site.t.Fatalf("no %q %v", pattern, j)
	}
	return j
}

// result waits for the end of the commands. The first one that fails ends them.
func (j *job) result() (output string, err error) {
	j.place.site.t.Helper()
	j.until(func() bool { return false })
	j.place.site.t.Log(j)
	return j.output, j.err
}

// wait waits for the end of commands that must succeed, and returns their output.
func (j *job) wait() string {
	j.place.site.t.Helper()
	if _, err := j.result(); err != nil {
		j.place.site.t.Fatalf("the commands at %s failed: %v", j.place.name, err)
	}
	return j.output
}

// approvedBy waits until the commands ask for an approval, lets another operator run these commands, and
// waits for the end.
func (j *job) approvedBy(other *place, commands string) string {
	j.place.site.t.Helper()
	j.await(approval)
	other.run(commands)
	return j.wait()
}
