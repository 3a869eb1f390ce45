package backups

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
)

// parseCron checks the times of a schedule, and returns them as the catalog keeps them. What crontab accepts and the library
// does not is rewritten, so that a coordinator of an earlier release understands it too.
func parseCron(text string, now time.Time) (string, error) {
	if len(text) > 256 || strings.Contains(text, "TZ=") { // nodes may have different tables of zones, or none
		return "", errors.New("the schedule must have at most 256 characters and use UTC")
	}
	times, err := cron.ParseStandard(text)
	if err != nil {
		text = rewriteCron(text)
		if times, err = cron.ParseStandard(text); err != nil {
			return "", err
		}
	}
	if interval, ok := strings.CutPrefix(text, "@every "); ok {
		if d, err := time.ParseDuration(interval); err == nil && d < time.Second {
			return "", errors.New("the interval must be at least a second")
		}
	}
	if times.Next(now.UTC()).IsZero() {
		return "", errors.New("the schedule matches no date")
	}
	return text, nil
}

// rewriteCron removes spare white space, shortens the names of days and months, and replaces the Sunday that ends a week.
func rewriteCron(text string) string {
	fields := strings.Fields(strings.ToLower(text))
	if len(fields) != 5 {
		return strings.Join(fields, " ")
	}
	for month := time.January; month <= time.December; month++ {
		name := strings.ToLower(month.String())
		fields[3] = strings.ReplaceAll(fields[3], name, name[:3])
	}
	for day := time.Sunday; day <= time.Saturday; day++ {
		name, number := strings.ToLower(day.String()), strconv.Itoa(int(day))
		fields[4] = regexp.MustCompile(`\b(`+name+`|`+name[:3]+`)\b`).ReplaceAllString(fields[4], number)
	}
	items := strings.Split(fields[4], ",")
	for i, item := range items {
		items[i] = rewriteSunday(item)
	}
	fields[4] = strings.Join(slices.Compact(items), ",")
	return strings.Join(fields, " ")
}

// rewriteSunday turns day 7 into day 0, and a range that ends on Sunday into a list. It leaves anything else as it is.
func rewriteSunday(item string) string {
	if strings.TrimLeft(item, "0") == "7" {
		return "0"
	}
	m := regexp.MustCompile(`^0*([0-7])-0*([07])(?:/0*([1-9]\d?))?$`).FindStringSubmatch(item)
	if m == nil || m[1] == "0" && m[2] == "0" {
		return item
	}
	first, _ := strconv.Atoi(m[1]) // the pattern admits only digits
	step, _ := strconv.Atoi(m[3])  // 0 without one
	var days []string
	for day := first; day <= 7; day += max(step, 1) {
		if day < 7 || first > 0 {
			days = append(days, fmt.Sprint(day%7))
		}
	}
	return strings.Join(days, ",")
}
