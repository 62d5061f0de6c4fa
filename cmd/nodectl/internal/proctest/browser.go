package proctest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// screenshotEnv is the environment variable for a folder in which browsers leave pictures.
const screenshotEnv = "KEYCUSTODIAN_SCREENSHOTS"

// Browser is a headless chromium with one tab. It is driven by the DevTools protocol over two
// pipes: JSON messages, each ended by a NUL.
type Browser struct {
	T         testing.TB
	to, from  *os.File
	responses *bufio.Reader
	log       string
	calls     int
	session   string

	Requested  []string // the addresses of all requests of the tab
	PageErrors []string // exceptions of scripts, and violations of the content policy
	failures   []string // why requests failed
}

// StartBrowser starts Chromium for the time of the test. Chromium aborts its requests whenever an address of the
// machine changes, as when another test starts a container. InOwnNetwork prevents that.
func StartBrowser(t testing.TB) *Browser {
	t.Helper()
	folder, err := os.MkdirTemp("", "chromium") // short, for the paths of its sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(folder) })
	b := &Browser{T: t, log: filepath.Join(folder, "log")}
	var in, out, log *os.File
	if in, b.to, err = os.Pipe(); err == nil {
		if b.from, out, err = os.Pipe(); err == nil {
			log, err = os.Create(b.log)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	defer out.Close()
	defer log.Close()
	cmd := exec.Command("chromium", "--headless", "--remote-debugging-pipe", "--user-data-dir="+folder,
		"--no-sandbox", // it has none for root
		"--disable-gpu", "--disable-dev-shm-usage", "--disable-hang-monitor", "--disable-extensions",
		"--no-first-run", "--hide-scrollbars",
		"--disable-background-networking", "--disable-component-update", "--no-proxy-server",
		"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
		"--ipc-connection-timeout=300", "about:blank")
	cmd.Env = append(os.Environ(), "HOME="+folder, "TMPDIR="+folder)
	cmd.ExtraFiles, cmd.Stderr, cmd.SysProcAttr = []*os.File{in, out}, log, &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		t.Fatalf("%v: make deps installs it", err)
	}
	t.Cleanup(func() {
		syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		cmd.Wait()
		b.to.Close()
		b.from.Close()
	})
	b.responses = bufio.NewReader(b.from)
	var tab struct{ TargetID, SessionID string }
	b.Call("Target.createTarget", Object{"url": "about:blank"}, &tab)
	b.Call("Target.attachToTarget", Object{"targetId": tab.TargetID, "flatten": true}, &tab)
	b.session = tab.SessionID
	for _, domain := range []string{"Runtime", "Log", "Network"} {
		b.Call(domain+".enable", nil, nil)
	}
	b.Call("Emulation.setFocusEmulationEnabled", Object{"enabled": true}, nil)
	b.setScreen(1280, 800, "light")
	return b
}

// Object is a JSON object.
type Object = map[string]any

// Call calls a method of the DevTools protocol, and fails the test on an error.
func (b *Browser) Call(method string, params Object, result any) {
	b.T.Helper()
	if err := b.tryCall(method, params, result); err != nil {
		b.T.Fatal(err)
	}
}

// tryCall sends a command, and notes the events that come before its answer.
func (b *Browser) tryCall(method string, params Object, result any) error {
	b.T.Helper()
	b.calls++
	command, err := json.Marshal(struct {
		ID      int    `json:"id"`
		Method  string `json:"method"`
		Params  Object `json:"params,omitempty"`
		Session string `json:"sessionId,omitempty"`
	}{b.calls, method, params, b.session})
	if err == nil {
		_, err = b.to.Write(append(command, 0))
	}
	b.from.SetReadDeadline(time.Now().Add(SettleTime))
	for err == nil {
		var content []byte
		if content, err = b.responses.ReadBytes(0); err != nil {
			break
		}
		var message struct {
			ID                    int
			Method                string
			Params, Result, Error json.RawMessage
		}
		err = json.Unmarshal(content[:len(content)-1], &message)
		switch {
		case message.ID != b.calls:
			b.recordEvent(message.Method, message.Params)
		case message.Error != nil:
			return fmt.Errorf("%s: %s", method, message.Error)
		case result == nil:
			return nil
		default:
			return json.Unmarshal(message.Result, result)
		}
	}
	log, _ := os.ReadFile(b.log)
	b.T.Fatalf("chromium, at %s: %v\n%s", method, err, log)
	return err
}

func (b *Browser) recordEvent(event string, params []byte) {
	switch event {
	case "Network.requestWillBeSent":
		var sent struct{ Request struct{ URL string } }
		json.Unmarshal(params, &sent)
		b.Requested = append(b.Requested, sent.Request.URL)
	case "Network.loadingFailed":
		var failed struct{ Type, ErrorText string }
		json.Unmarshal(params, &failed)
		b.failures = append(b.failures, failed.Type+" "+failed.ErrorText)
	case "Runtime.exceptionThrown":
		b.PageErrors = append(b.PageErrors, string(params))
	case "Log.entryAdded":
		if bytes.Contains(params, []byte(`"source":"security"`)) {
			b.PageErrors = append(b.PageErrors, string(params))
		}
	}
}

// eval runs an expression in the page.
func (b *Browser) eval(value any, expression string) error {
	b.T.Helper()
	var answer struct {
		Result           struct{ Value json.RawMessage }
		ExceptionDetails *struct{ Exception struct{ Description string } }
	}
	if err := b.tryCall("Runtime.evaluate",
		Object{"expression": expression, "returnByValue": true, "awaitPromise": true}, &answer); err != nil {
		return err
	}
	if answer.ExceptionDetails != nil {
		return fmt.Errorf("%s", answer.ExceptionDetails.Exception.Description)
	}
	if answer.Result.Value == nil {
		return fmt.Errorf("%s is undefined", expression)
	}
	return json.Unmarshal(answer.Result.Value, value)
}

// Await waits until an expression is true.
func (b *Browser) Await(expression string) {
	b.T.Helper()
	Eventually(b.T, expression, func(context.Context) error {
		var ok bool
		if err := b.eval(&ok, "Boolean("+expression+")"); err != nil || !ok {
			return b.WithPage(err)
		}
		return nil
	})
}

// WithPage adds the failed requests, the browser's complaints and the text of the page to err.
func (b *Browser) WithPage(err error) error {
	var page string
	b.eval(&page, "document.body.innerText")
	return fmt.Errorf("%v; failed requests: %q\n%s\nthe page:\n%s",
		err, b.failures, strings.Join(b.PageErrors, "\n"), page)
}

// Visible is an expression for the first visible element of a selector that contains a text.
func Visible(selector, text string) string {
	return fmt.Sprintf(
		"[...document.querySelectorAll(%q)].find((e) => e.checkVisibility() && e.innerText.includes(%q))",
		selector, text)
}

// AwaitText waits until such an element is there.
func (b *Browser) AwaitText(selector, text string) {
	b.T.Helper()
	b.Await(Visible(selector, text))
}

// Click clicks such an element with the mouse, once nothing covers it. If an update has moved the
// element away from the pointer meanwhile, the click reaches nothing and is made again.
func (b *Browser) Click(selector, text string) {
	b.T.Helper()
	Eventually(b.T, "a click on "+selector+" "+text, func(context.Context) error {
		var at struct{ X, Y float64 }
		err := b.eval(&at, `{
			const e = `+Visible(selector, text)+`;
			e.scrollIntoView({block: "nearest"});
			const box = e.getBoundingClientRect(), x = box.x + box.width / 2, y = box.y + box.height / 2;
			if (!e.contains(document.elementFromPoint(x, y)) || e.closest(".busy")) throw new Error("it is covered or busy");
			window.aim?.abort();
			window.aim = new AbortController();
			window.hit = false;
			addEventListener("click", (event) => {
				if (!(window.hit = e.contains(event.target))) { event.preventDefault(); event.stopPropagation(); }
				window.aim.abort();
			}, {capture: true, signal: window.aim.signal});
			({x, y});
		}`)
		if err != nil {
			return b.WithPage(err)
		}
		for _, kind := range []string{"mousePressed", "mouseReleased"} {
			b.Call("Input.dispatchMouseEvent",
				Object{"type": kind, "x": at.X, "y": at.Y, "button": "left", "clickCount": 1}, nil)
		}
		var hit bool
		if err := b.eval(&hit, "window.hit"); err != nil || !hit {
			return b.WithPage(fmt.Errorf("missed: %v", err))
		}
		return nil
	})
}

// Write types text where the focus is.
func (b *Browser) Write(text string) {
	b.T.Helper()
	b.Call("Input.insertText", Object{"text": text}, nil)
}

// Press presses Enter, Escape or Tab.
func (b *Browser) Press(key string) {
	b.T.Helper()
	code := map[string]int{"Tab": 9, "Enter": 13, "Escape": 27}[key]
	b.Call("Input.dispatchKeyEvent", Object{
		"type": "keyDown", "key": key, "windowsVirtualKeyCode": code, "text": map[string]string{"Enter": "\r"}[key],
	}, nil)
	b.Call("Input.dispatchKeyEvent", Object{"type": "keyUp", "key": key, "windowsVirtualKeyCode": code}, nil)
}

func (b *Browser) Open(address string) {
	b.T.Helper()
	b.Call("Page.navigate", Object{"url": address}, nil)
}

func (b *Browser) setScreen(width, height int, scheme string) {
	b.T.Helper()
	b.Call("Emulation.setDeviceMetricsOverride",
		Object{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false}, nil)
	b.Call("Emulation.setEmulatedMedia",
		Object{"features": []Object{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
}

// CheckScreen checks what is on the screen: a screen reader has a name for each control, nothing has
// to be scrolled sideways, and the buttons of a dialog are in sight. It takes pictures if they are wanted.
func (b *Browser) CheckScreen(name string) {
	b.T.Helper()
	var tree struct {
		Nodes []struct {
			Ignored    bool
			Role, Name struct{ Value string }
		}
	}
	b.Call("Accessibility.getFullAXTree", nil, &tree)
	for _, n := range tree.Nodes {
		switch n.Role.Value {
		case "button", "link", "textbox", "searchbox", "spinbutton", "combobox",
			"dialog", "image", "progressbar", "table":
			if !n.Ignored && n.Name.Value == "" {
				b.T.Errorf("%s: a %s has no name", name, n.Role.Value)
			}
		}
	}
	for _, width := range []int{360, 1280} {
		b.setScreen(width, 800, "light")
		b.Await(fmt.Sprintf("innerWidth === %d && %s", width, fitsTheScreen))
	}
	if folder := os.Getenv(screenshotEnv); folder != "" {
		b.screenshots(filepath.Join(folder, name))
	}
}

const fitsTheScreen = `[document.documentElement, ...document.querySelectorAll("dialog[open]")].every((e) => e.scrollWidth <= e.clientWidth) &&
	[...document.querySelectorAll("dialog[open] [data-do=close]")].every((e) =>
		e.getBoundingClientRect().bottom <= Math.min(innerHeight, e.closest("dialog").getBoundingClientRect().bottom))`

// screenshots takes a picture at each width and in each theme.
func (b *Browser) screenshots(path string) {
	b.T.Helper()
	for _, width := range []int{390, 1280} {
		for _, scheme := range []string{"dark", "light"} {
			b.setScreen(width, 800, scheme)
			var picture struct{ Data []byte }
			b.Call("Page.captureScreenshot", nil, &picture)
			if err := os.WriteFile(fmt.Sprintf("%s-%d-%s.png", path, width, scheme), picture.Data, 0o644); err != nil {
				b.T.Fatal(err)
			}
		}
	}
}
