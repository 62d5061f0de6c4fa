package integration_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node"
)

func (h *cardHost) enrolSpare(succeeds bool, more ...string) (stderr string) {
	h.Helper()
	args := []string{"device", "enroll", "--blank=scratch", "--types", "ecdsa-p256", "--config", h.config}
	_, stderr = h.nodectl(succeeds, append(args, more...)...)
	return stderr
}

func (h *cardHost) spareFiles() []string {
	files, err := filepath.Glob(filepath.Join(h.dir, "scratch-*"))
	h.must(err)
	return files
}

func TestTheSpareReplacesADeadCard(t *testing.T) {
	t.Parallel()
	for _, setting := range []string{"the spare", "memory"} {
		t.Run(setting, func(t *testing.T) {
			h := newCardHost(t)
			dead := h.plug()
			h.enrol()
			withoutSpare := h.read(h.config)
			spare := h.plug()
			h.enrolSpare(true)
			if setting == "memory" {
				h.must(os.WriteFile(h.config, []byte(withoutSpare+"scratch: memory\n"), 0o600))
			}
			delete(h.cardDirs, dead)
			sharedFile := filepath.Join(h.dir, "scratch-"+spare+".so-pin")
			shared := h.read(sharedFile)

			h.soPINFile = filepath.Join(proctest.Stick(t), "new.so-pin")
			chosen := []string{"--device", cardURI + spare, "--yes", spare}
			h.refuses("add --device " + cardURI + spare)
			h.refuses("--yes "+spare, "--device", cardURI+spare)
			h.refuses("requires a new SO-PIN", append(chosen, "--so-pin-source", "file:"+sharedFile)...)
			h.enrol(chosen...)

			if h.read(h.soPINFile) == shared || len(h.spareFiles()) > 0 {
				t.Errorf("the card has its old SO-PIN, or these files are left: %v", h.spareFiles())
			}
			if label := h.inspect(spare).Label; label == node.ScratchLabel || label == "" {
				t.Errorf("with the label %q, another node could take the card for its spare", label)
			}
			if config := h.read(h.config); strings.Contains(config, "scratch") != (setting == "memory") {
				t.Errorf("the configuration:\n%s", config)
			}
			h.checkReady("device", spare, h.soPINFile)
		})
	}
}

func TestOneSpareIsShared(t *testing.T) {
	t.Parallel()
	first, second := newCardHost(t), newCardHost(t)
	spare := first.plug()
	stick := filepath.Join(t.TempDir(), "so-pin")
	if stderr := first.enrolSpare(false, "--so-pin-source", "file:"+stick); !strings.Contains(stderr, "its own SO-PIN") {
		t.Errorf("with the SO-PIN on a stick: %s", stderr)
	}
	first.enrolSpare(true)

	second.cardDirs[spare] = first.cardDirs[spare]
	second.must(os.WriteFile(second.config, []byte("scratch: memory\n"), 0o600))
	if stderr := second.enrolSpare(false); !strings.Contains(stderr, "copy its three files scratch-"+spare) {
		t.Errorf("without the files: %s", stderr)
	}
	second.refuses("another node's spare", "--device", cardURI+spare, "--yes", spare)
	for _, file := range first.spareFiles() {
		second.must(os.WriteFile(filepath.Join(second.dir, filepath.Base(file)), []byte(first.read(file)), 0o600))
	}
	if stderr := second.enrolSpare(true); !strings.Contains(stderr, "scratch: memory") {
		t.Errorf("the way back is not shown: %s", stderr)
	}
	second.checkReady("scratch", spare, filepath.Join(second.dir, "scratch-"+spare+".so-pin"))
	first.checkReady("scratch", spare, filepath.Join(first.dir, "scratch-"+spare+".so-pin"))
}

// A replacement card adopts the SO-PIN on the stick, so the old card's SO-PIN can also be that of the card in use.
func TestAUsedCardBecomesASpareUnderANewSOPIN(t *testing.T) {
	t.Parallel()
	h := newCardHost(t)
	old := h.plug()
	h.enrol()
	onStick := h.read(h.soPINFile)
	current := h.plug()
	h.enrol("--device", cardURI+current)

	chosen := []string{"--device", cardURI + old, "--yes", old}
	h.enrolSpare(true, append(chosen, "--so-pin-source", "file:"+h.soPINFile)...)
	stored := filepath.Join(h.dir, "scratch-"+old+".so-pin")
	if h.read(stored) == onStick || h.read(h.soPINFile) != onStick {
		t.Fatal("the stick's SO-PIN is on the node's disk, or was replaced")
	}
	h.checkReady("scratch", old, stored)
	h.checkReady("device", current, h.soPINFile)

	// An interrupted run has not configured the card. Repeating it costs no try, and leaves the SO-PIN as it is.
	own := h.read(stored)
	h.must(os.Remove(h.config))
	h.must(os.Remove(filepath.Join(h.dir, "scratch-"+old+".json")))
	h.refuses("without --so-pin-source", append(chosen, "--blank=scratch")...)
	link := filepath.Join(t.TempDir(), "link")
	h.must(os.Symlink(stored, link))
	h.enrolSpare(true, append(chosen, "--so-pin-source", "file:"+link)...)
	if h.read(stored) != own {
		t.Error("the spare's own SO-PIN was replaced")
	}
	h.checkReady("scratch", old, stored)
}
