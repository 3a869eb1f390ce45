package kv

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/internal/wire"
)

func newTxn(o *env.Conn) *cobra.Command {
	var p stepParser
	var file string
	var dryRun bool
	c := &cobra.Command{
		Use:   "txn [STEP...]",
		Short: "Check conditions and write several keys atomically",
		Long: `Check conditions and write any keys in one atomic transaction. The steps run in order, and each step sees the writes of
earlier steps. If a condition fails, the command writes nothing, names the condition and exits with 6.

` + stepHelp + `

"shardctl get -o json" shows the version of a key, and version 0 means that the key does not exist. An empty PREFIX,
START or END leaves the range unbounded, and needs --yes. So does a range within _etcd/NAME/, where a keyspace is stored.
All steps together may have at most 4 MiB.

Pass the steps as arguments, one after the other. One VALUE may be -, which reads standard input. Without arguments, the
command reads one step per line from --file or standard input. In such a line, put double quotes around a key or value
that contains spaces. A line that begins with # is a comment.`,
		Example: `  shardctl txn if-absent mail/ada put mail/ada 7 put user/7 'Ada Lovelace'
  shardctl txn -f steps.txt --dry-run
  printf '%s\n' 'if-value stock/pen 1' 'del stock/pen' 'put order/9 "one pen"' | shardctl txn`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			asJSON := o.JSON()
			var err error
			switch {
			case len(args) > 0 && file != "":
				err = errors.New("give steps as arguments or --file, not both")
			case len(args) > 0:
				err = p.arguments(args, c.InOrStdin())
			case file != "" || !env.CanAsk(c.InOrStdin()):
				err = p.file(cmp.Or(file, "-"), c.InOrStdin())
			}
			if err == nil && len(p.steps) == 0 {
				err = errors.New("no steps")
			}
			if err != nil {
				return cli.Fail(cli.ExitUsage, "Nothing was written. `shardctl txn --help` describes the syntax of the steps.", "%w", err)
			}
			if dryRun {
				return printSteps(c, p.steps, asJSON)
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				return runSteps(ctx, c, db, p.steps, asJSON)
			})
		},
	}
	p.enc.Add(c)
	c.Flags().StringVarP(&file, "file", "f", "", "read the steps from this file; - is standard input")
	c.Flags().BoolVar(&dryRun, "dry-run", false, "parse and print the steps without running them")
	c.Flags().BoolVar(&p.confirmed, "yes", false, "allow range deletes that lack a bound or destroy a keyspace")
	return c
}

func printSteps(c *cobra.Command, steps []txnStep, asJSON bool) error {
	return render.Printf(c, asJSON, render.ListOf(steps, txnStep.json), "%s\n", strings.Join(render.ListOf(steps, txnStep.String), "\n"))
}

func runSteps(ctx context.Context, c *cobra.Command, db *client.DB, steps []txnStep, asJSON bool) error {
	b := client.NewBatch()
	keys := make([][]byte, len(steps))
	for i, s := range steps {
		s.addTo(b, &keys[i])
	}
	version, err := db.All().Batch(ctx, b)
	if e, ok := errors.AsType[*client.ConflictError](err); ok && e.Step < len(steps) {
		s, found := steps[e.Step], "is absent"
		if e.Version != 0 && s.verb == "put-if-greater" {
			found = fmt.Sprintf("has this value or a greater one, with version %d", e.Version)
		} else if e.Version != 0 && s.verb == "if-value" {
			found = fmt.Sprintf("has another value, with version %d", e.Version)
		} else if e.Version != 0 {
			found = fmt.Sprintf("has version %d", e.Version)
		}
		err = cli.Fail(cli.ExitConflict, "Nothing was written.", "%s: %s does not hold: the key %s", s.place(),
			cli.Truncate(s.String(), 2*render.KeyWidth), found)
		out := map[string]any{"committed": false, "failed": s.json(), "found": render.WithVersion(e.Version)}
		return render.Print(c, asJSON, out, err, "")
	}
	if err != nil {
		return err
	}
	out, text := map[string]any{}, "all conditions hold; there was nothing to write"
	if slices.ContainsFunc(steps, txnStep.writes) {
		out, text = render.WithVersion(version), fmt.Sprintf("committed %s: version %d", base.Count(len(steps), "step"), version)
	}
	var stamped []map[string]any
	for _, key := range keys {
		if key != nil {
			row := map[string]any{}
			render.WithBytes(row, "key", key)
			stamped, text = append(stamped, row), text+"\n"+cli.Quote(key)
			out["stamped"] = stamped
		}
	}
	out["committed"], out["steps"] = true, len(steps)
	return render.Printf(c, asJSON, out, "%s\n", text)
}

// stepOperands names what follows each verb of `shardctl txn`.
var stepOperands = map[string][]string{
	"if-absent": {"key"}, "if-present": {"key"}, "if-value": {"key", "value"}, "if-version": {"key", "version"},
	"put": {"key", "value"}, "del": {"key"}, "del-prefix": {"prefix"}, "del-range": {"start", "end"},
	"add": {"key", "number"}, "max": {"key", "number"}, "min": {"key", "number"},
	"append": {"key", "value"}, "put-if-greater": {"key", "value"}, "touch": {"key", "ttl"}, "put-stamped": {"prefix", "value"},
	"index-stamped": {"key"},
}

// stepHelp lists the verbs in the help text of `shardctl txn`.
const stepHelp = `  if-absent KEY            put KEY VALUE
  if-present KEY           del KEY
  if-value KEY VALUE       del-prefix PREFIX
  if-version KEY VERSION   del-range START END         (excludes END)

  add KEY NUMBER           append KEY VALUE
  max KEY NUMBER           put-if-greater KEY VALUE    (compares bytes; fails like a condition)
  min KEY NUMBER           touch KEY TTL               (sets the expiry of an existing key)

  put-stamped PREFIX VALUE    (appends a stamp that grows with the order of commits, and prints the key)
  index-stamped KEY           (stores the key of the last put-stamped under KEY)`

// txnStep is one condition or write.
type txnStep struct {
	number   int // from 1
	line     int // 0: it is from the arguments
	verb     string
	operands [][]byte
	version  uint64    // of if-version
	operand  int64     // of add, max and min
	ttl      input.TTL // of touch
}

func (s txnStep) writes() bool { return !strings.HasPrefix(s.verb, "if-") }

func (s txnStep) place() string {
	if s.line > 0 {
		return fmt.Sprintf("line %d", s.line)
	}
	return fmt.Sprintf("step %d", s.number)
}

// String returns the step as a line of a file.
func (s txnStep) String() string {
	return s.verb + " " + strings.Join(render.ListOf(s.operands, func(b []byte) string {
		if needsQuotes(string(b)) {
			return strconv.Quote(string(b))
		}
		return cli.Quote(b)
	}), " ")
}

func (s txnStep) json() map[string]any {
	m := map[string]any{"step": s.number, "operation": s.verb}
	if s.line > 0 {
		m["line"] = s.line
	}
	for i, name := range stepOperands[s.verb] {
		render.WithBytes(m, name, s.operands[i])
	}
	return m
}

// destroys is keyspaceDestroyedBy for a step.
func (s txnStep) destroys() string {
	switch s.verb {
	case "del-prefix":
		return keyspaceDestroyedBy(s.operands[0], base.PrefixEnd(s.operands[0]))
	case "del-range":
		return keyspaceDestroyedBy(s.operands[0], s.operands[1])
	}
	return ""
}

// addTo adds the step to a batch. A stamped put stores its key in stamped when that commits.
func (s txnStep) addTo(b *client.Batch, stamped *[]byte) {
	key, last := s.operands[0], s.operands[len(s.operands)-1]
	switch s.verb {
	case "if-absent":
		b.IfAbsent(key)
	case "if-present":
		b.IfPresent(key)
	case "if-value":
		b.IfValue(key, last)
	case "if-version":
		b.IfVersion(key, s.version)
	case "put":
		b.Put(key, last)
	case "put-stamped":
		b.PutStamped(key, last, client.ReturnKey(stamped))
	case "index-stamped":
		b.IndexStamped(key)
	case "add":
		b.Add(key, s.operand)
	case "max":
		b.Max(key, s.operand)
	case "min":
		b.Min(key, s.operand)
	case "append":
		b.Append(key, last)
	case "put-if-greater":
		b.PutIfGreater(key, last)
	case "touch":
		b.Touch(key, time.Duration(s.ttl))
	case "del":
		b.Delete(key)
	case "del-prefix":
		last = base.PrefixEnd(base.UserKey(key))[1:]
		fallthrough
	case "del-range":
		if len(last) == 0 {
			last = nil
		}
		if len(key) == 0 && last == nil { // the client refuses a range without bounds, but the user has passed --yes
			key = []byte{0} // the lowest key
		}
		b.DeleteRange(key, last)
	}
}

// stepParser reads the steps of one batch.
type stepParser struct {
	enc       input.Encoding
	confirmed bool // the user has said that a dangerous range is intended, and not the result of an unset shell variable

	steps []txnStep
	bytes int // a lower bound for the size of the batch
}

// arguments reads steps that follow each other.
func (p *stepParser) arguments(args []string, stdin io.Reader) error {
	read := func(name, word string) ([]byte, error) {
		if name != "value" || word != "-" {
			return p.enc.Read(word)
		}
		if stdin == nil {
			return nil, errors.New("only one value can come from standard input")
		}
		defer func() { stdin = nil }()
		return cli.Value(word, p.enc.Hex, stdin, input.MaxValue)
	}
	for len(args) > 0 {
		n := min(1+len(stepOperands[strings.ToLower(args[0])]), len(args))
		if err := p.add(0, args[:n], read); err != nil {
			return fmt.Errorf("step %d: %w", len(p.steps)+1, err)
		}
		args = args[n:]
	}
	return nil
}

// file reads one step a line, in UTF-8 or UTF-16 and with any line ends.
func (p *stepParser) file(name string, in io.Reader) error {
	if name != "-" {
		f, err := os.Open(name)
		if err != nil {
			return fmt.Errorf("--file: %w", err)
		}
		defer f.Close()
		in = f
	}
	lines, n := input.ScanLines(userfile.Text(in), input.MaxLine), 1
	for ; lines.Scan(); n++ {
		words, err := stepWords(lines.Text())
		if len(words) > 0 {
			err = p.add(n, words, func(_, word string) ([]byte, error) { return cli.Key(word, p.enc.Hex) })
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", n, err)
		}
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return fmt.Errorf("line %d is too long: a value has at most %d bytes", n, input.MaxValue)
	}
	if err := lines.Err(); err != nil {
		return fmt.Errorf("line %d: %w", n, err)
	}
	return nil
}

// maxStepWords limits the memory for a line of a file that does not contain steps.
const maxStepWords = 1024

// stepWords splits a line at blanks, and takes the quotes off its words.
func stepWords(line string) (words []string, err error) {
	const blanks = " \t"
	switch line = strings.Trim(line, blanks); {
	case strings.HasPrefix(line, "#"):
		return nil, nil
	case !utf8.ValidString(line):
		return nil, errors.New(`is not UTF-8 text: save the file as UTF-8, and write other bytes as in "\xff"`)
	}
	for ; line != ""; line = strings.TrimLeft(line, blanks) {
		if len(words) == maxStepWords {
			return nil, errors.New("has too many words for a step: put quotes around a value that contains spaces")
		}
		word := line
		if line[0] == '"' {
			word, err = strconv.QuotedPrefix(line)
			if line = line[len(word):]; err != nil || line != "" && !strings.ContainsAny(line[:1], blanks) {
				return nil, errors.New("bad quotes: a closing quote must be followed by a space; within quotes, write \\\" for \" and " +
					"\\\\ for \\")
			}
			word, _ = strconv.Unquote(word) // QuotedPrefix has checked it
		} else {
			if end := strings.IndexAny(line, blanks); end >= 0 {
				word = line[:end]
			}
			if line = line[len(word):]; needsQuotes(word) {
				return nil, fmt.Errorf("write %.48q with these quotes if you mean exactly that text; only double quotes are "+
					"recognized, and a comment needs its own line", word)
			}
		}
		words = append(words, word)
	}
	return words, nil
}

// needsQuotes reports whether an unquoted word is probably a mistake: it begins with # or with a single or typographic quote, or
// it contains invisible characters.
func needsQuotes(word string) bool {
	return strings.IndexAny(word, "#'‘’“”„«") == 0 || strings.ContainsFunc(word, func(r rune) bool { return !unicode.IsPrint(r) })
}

// add takes the words of one step. read decodes a key or value.
func (p *stepParser) add(line int, words []string, read func(name, word string) ([]byte, error)) (err error) {
	s := txnStep{number: len(p.steps) + 1, line: line, verb: strings.ToLower(words[0])}
	names := stepOperands[s.verb]
	switch want := strings.ToUpper(strings.Join(names, " ")); {
	case names == nil:
		return unknownStep(words[0])
	case len(words)-1 < len(names):
		return fmt.Errorf("%s takes %s, and the %s is missing", s.verb, want, names[len(words)-1])
	case len(words)-1 > len(names):
		return fmt.Errorf("%s takes %s, and %d words follow: put double quotes around text that contains spaces", s.verb, want, len(words)-1)
	}
	for i, name := range names {
		word := words[i+1]
		b := []byte(word)
		switch name {
		case "version":
			if s.version, err = strconv.ParseUint(word, 10, 64); err != nil {
				return fmt.Errorf("%.48q is not a version: want a whole number, 0 for absent", word)
			}
		case "number":
			s.operand, err = parseNumber(word)
			p.bytes += len(wire.Number(0))
		case "ttl":
			err = s.ttl.Set(word)
		default:
			if b, err = read(name, word); err == nil && name == "prefix" && s.verb == "put-stamped" {
				_, err = new(wire.Suffixes).Placeholder(b)
				p.bytes += len(b) + wire.StampSize
			} else if err == nil {
				err = p.count(name, b)
			}
		}
		if err != nil {
			return err
		}
		s.operands = append(s.operands, b)
	}
	if s.verb == "del-range" && len(s.operands[1]) > 0 && bytes.Compare(s.operands[0], s.operands[1]) >= 0 {
		return errors.New("the start of the range is not below its end")
	}
	victim := s.destroys()
	if victim != "" && !p.confirmed {
		return fmt.Errorf("the delete would destroy %s: pass --yes to allow that", victim)
	}
	if p.bytes += wire.SubHeaderSize + 1; p.bytes > base.MaxBatchSize {
		return fmt.Errorf("the steps take more than %s: use several transactions, or load the rows with `shardctl import`", cli.Bytes(base.MaxBatchSize))
	}
	p.steps = append(p.steps, s)
	return nil
}

// count checks the size of an operand, and adds it to that of the batch.
func (p *stepParser) count(name string, b []byte) error {
	most := base.MaxKeySize
	switch {
	case name == "value":
		most = input.MaxValue
	case len(b) == 0 && name == "key":
		return errors.New("the key is empty")
	case len(b) == 0 && !p.confirmed:
		return fmt.Errorf("the %s is empty, so the delete is unbounded: pass --yes to allow that", name)
	}
	if p.bytes += len(b); len(b) > most {
		return fmt.Errorf("the %s has %d bytes, at most %d", name, len(b), most)
	}
	return nil
}

func unknownStep(word string) error {
	verbs := slices.Sorted(maps.Keys(stepOperands))
	if info, err := os.Stat(word); word == "-" || err == nil && !info.IsDir() {
		return fmt.Errorf("%q is not a step: to read steps from a file, pass --file", word)
	}
	if near := config.Similar(verbs, cli.Truncate(word, render.KeyWidth)); near != "" {
		return fmt.Errorf("%.48q is not a step: did you mean %s?", word, near)
	}
	return fmt.Errorf("%.48q is not a step: want one of %s", word, strings.Join(verbs, ", "))
}
