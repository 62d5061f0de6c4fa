package service

import (
	"io"
	"log/slog"

	"github.com/coreos/go-systemd/v22/journal"
)

// priorityPrefixes are the prefixes from which journald reads a line's priority. See sd-daemon(3).
var priorityPrefixes = map[slog.Level]string{
	slog.LevelDebug: "<7>", slog.LevelInfo: "<6>", slog.LevelWarn: "<4>", slog.LevelError: "<3>",
}

// NewTextHandler returns a [slog.TextHandler] for w, which must lead to stderr. If stderr is systemd's journal, each
// line begins with its priority, so that journalctl -p can select it, and omits the time, which the journal records.
func NewTextHandler(w io.Writer, options slog.HandlerOptions) slog.Handler {
	if isJournal, _ := journal.StderrIsJournalStream(); !isJournal { // false after an error
		return slog.NewTextHandler(w, &options)
	}
	replace := options.ReplaceAttr
	options.ReplaceAttr = func(groups []string, attr slog.Attr) slog.Attr {
		if attr.Key == slog.TimeKey && attr.Value.Kind() == slog.KindTime {
			return slog.Attr{}
		}
		if level, ok := attr.Value.Any().(slog.Level); ok && attr.Key == slog.LevelKey {
			attr.Key = priorityPrefixes[level] + attr.Key // without the time, the level begins the line
		}
		if replace != nil {
			return replace(groups, attr)
		}
		return attr
	}
	return slog.NewTextHandler(w, &options)
}

// NewErrorWriter returns a writer for a service's final error. w must lead to stderr. If that is systemd's journal,
// each write begins with the priority of an error.
func NewErrorWriter(w io.Writer) io.Writer {
	if isJournal, _ := journal.StderrIsJournalStream(); !isJournal {
		return w
	}
	return errorWriter{w}
}

type errorWriter struct{ out io.Writer }

func (w errorWriter) Write(line []byte) (int, error) {
	if _, err := w.out.Write(append([]byte(priorityPrefixes[slog.LevelError]), line...)); err != nil {
		return 0, err
	}
	return len(line), nil
}
