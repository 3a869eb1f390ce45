package judge

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A fact is something in a result that a program may rely on, such as a row, or the type or value of a field.
type fact struct{ subject, value string }

// outcome is the subject of an exit code or an HTTP status.
const outcome = "the outcome"

// A result is one answer to a probe, reduced to the facts that do not change from run to run.
type result struct {
	facts map[fact]int // how often each occurs
	text  string       // the whole answer, for people
}

func newResult(code int, text string) result {
	return result{facts: map[fact]int{{outcome, strconv.Itoa(code)}: 1}, text: text}
}

var (
	cellBorder = regexp.MustCompile(`\t| {2,}`)
	remark     = regexp.MustCompile(`[,;:] .*| \(.*`)
	// volatile matches a series of numbers, times, ids, addresses and paths with their units, and the dash of a missing figure.
	volatile = regexp.MustCompile(`(^| )(\S*\d\S*|now|-)( (\S*\d\S*|[KMGT]?i?B|%|ago))*( |$)`)
	// prose matches the columns and fields that explain a result to people. Their wording may change.
	prose = regexp.MustCompile(`\b(DETAIL|EVIDENCE)$|^(detail|evidence|error|message|summary)$`)
)

// term returns the stable part of a cell or value. It returns "" for a sentence, which no script should match.
func term(text string) string {
	text = remark.ReplaceAllString(text, "")
	text = strings.TrimSpace(volatile.ReplaceAllString(text, " # "))
	if words := strings.Fields(text); len(words) <= 4 {
		return strings.Join(words, " ")
	}
	return ""
}

// addRows adds the rows of piped output. Each beginning of a row is a fact too, so that a new last column loses nothing.
func (r result) addRows(text string) {
	proseFrom := 0 // where the current table's column of prose begins
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, " \n")
		switch at := prose.FindStringIndex(line); {
		case at != nil:
			proseFrom = at[0]
		case line == "":
			proseFrom = 0
		case proseFrom > 0:
			line = line[:min(len(line), proseFrom)]
		}
		row := "row"
		for _, cell := range cellBorder.Split(strings.TrimSpace(line), -1) {
			cell = term(cell)
			if cell == "" {
				break
			}
			row += " | " + cell
			r.facts[fact{subject: row}]++
		}
	}
}

// addJSON adds the type of each field in a series of JSON values. If the output is stable, it also adds the elements of lists, and
// the values of flags and terms, such as verdicts.
func (r result) addJSON(text string, stable bool) {
	// The path of a value names the elements of lists, so that the result of one check does not stand in for another's.
	var walk func(field, path, key string, v any)
	walk = func(field, path, key string, v any) {
		kind, value := "", ""
		switch v := v.(type) {
		case nil:
			return
		case map[string]any:
			kind = "an object"
			if name, ok := v["name"].(string); ok && stable {
				path += "(" + term(name) + ")"
				r.facts[fact{subject: "value " + path}]++
			}
			for key, child := range v {
				walk(field+"."+term(key), path+"."+term(key), key, child)
			}
		case []any:
			kind = "a list"
			if !stable {
				break
			}
			for _, child := range v {
				walk(field+"[]", path+"[]", key, child)
			}
		case string:
			kind, value = "a string", term(v)
		case bool:
			kind, value = "a flag", strconv.FormatBool(v)
		default:
			kind = "a number"
		}
		r.facts[fact{"field " + field, kind}] = 1
		if stable && value != "" && value != "#" && !prose.MatchString(key) {
			r.facts[fact{"value " + path, value}]++
		}
	}
	for stream := json.NewDecoder(strings.NewReader(text)); ; {
		var v any
		if stream.Decode(&v) != nil {
			return
		}
		walk("$", "$", "", v)
	}
}

// lost describes the facts that the old release shows and the new one does not. Additions are no loss.
//
// A cluster keeps moving, so there may be several samples of each side. A fact is lost if most old samples have it and no new one.
func lost(old, today []result) []string {
	var gone []fact
	for f, want := range usual(old) {
		if !slices.ContainsFunc(today, func(r result) bool { return r.facts[f] >= want }) {
			gone = append(gone, f)
		}
	}
	last := today[len(today)-1]
	var lines []string
	for _, f := range gone {
		if f.subject == outcome { // all else follows from it
			return []string{last.describe(f)}
		}
		if !slices.ContainsFunc(gone, f.repeats) {
			lines = append(lines, last.describe(f))
		}
	}
	slices.Sort(lines)
	return lines
}

// usual returns the median count of each fact.
func usual(samples []result) map[fact]int {
	medians := map[fact]int{}
	for _, sample := range samples {
		for f := range sample.facts {
			var counts []int
			for _, s := range samples {
				counts = append(counts, s.facts[f])
			}
			slices.Sort(counts)
			medians[f] = counts[len(counts)/2]
		}
	}
	maps.DeleteFunc(medians, func(_ fact, count int) bool { return count == 0 })
	return medians
}

// repeats reports whether the loss of another fact says the same: that of the whole row, or of the field that has this one.
func (f fact) repeats(other fact) bool {
	return strings.HasPrefix(other.subject, f.subject+" | ") ||
		strings.HasPrefix(f.subject, other.subject+".") || strings.HasPrefix(f.subject, other.subject+"[")
}

// describe says what the result has in place of a fact.
func (r result) describe(f fact) string {
	var instead []string
	for other := range r.facts {
		if other.subject == f.subject && other != f {
			instead = append(instead, other.value)
		}
	}
	slices.Sort(instead)
	name := strings.TrimSuffix(f.subject+" = "+f.value, " = ")
	switch {
	case r.facts[f] > 0:
		return name + " occurs less often"
	case len(instead) > 0:
		return fmt.Sprintf("%s was %s, is %s", f.subject, f.value, strings.Join(instead, " or "))
	}
	return name + " is lost"
}
