openapi: 3.0.3
info:
  title: Shardd HTTP API
  version: "1"
  description: |
    Keys and values over HTTP, at the address of a node's `--http`. Any node serves any key. A key has 1 to 4096 bytes, and a value at
    most 1 MiB.

    Versions and counters have 64 bits, so JSON has them as strings. A key or value that is not UTF-8 is in the field `NAME_base64`
    instead of `NAME`. Unknown parameters and fields in a request are rejected. Later releases may add fields to responses.

    With TLS, a caller needs a client certificate of the cluster or a bearer token. Without TLS, only callers on the node's machine get
    in, unless the node runs with `--http-data open`. With `--http-data off`, nobody does. That is also the default with `--console off`.
servers:
  - url: http://127.0.0.1:7480
security:
  - {}
  - token: []

paths:
  /v1/kv/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: |
          The rest of the path, percent-decoded. It may contain slashes, and is never cleaned. A key whose `..` segments would lead out of
          `/v1/kv/` is rejected with 400. Use a batch or a scan for such a key.
        schema: {type: string, minLength: 1}
    get:
      operationId: get
      summary: Read a value
      parameters:
        - $ref: "#/components/parameters/withExpiry"
        - $ref: "#/components/parameters/atFollower"
        - $ref: "#/components/parameters/maxStaleness"
        - $ref: "#/components/parameters/state"
        - $ref: "#/components/parameters/readIfMatch"
        - $ref: "#/components/parameters/readIfNoneMatch"
      responses:
        "200":
          description: The value, as it was stored.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Shardd-Expires: {$ref: "#/components/headers/Expires"}
          content:
            application/octet-stream:
              schema: {type: string, format: binary}
        "304": {$ref: "#/components/responses/NotModified"}
        "404": {$ref: "#/components/responses/NotFound"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}
    head:
      operationId: head
      summary: Read the version and the length of a value
      parameters:
        - $ref: "#/components/parameters/withExpiry"
        - $ref: "#/components/parameters/atFollower"
        - $ref: "#/components/parameters/maxStaleness"
        - $ref: "#/components/parameters/state"
        - $ref: "#/components/parameters/readIfMatch"
        - $ref: "#/components/parameters/readIfNoneMatch"
      responses:
        "200":
          description: The key exists. Content-Length is the length of its value.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Shardd-Expires: {$ref: "#/components/headers/Expires"}
        "304": {$ref: "#/components/responses/NotModified"}
        "404": {description: The key does not exist.}
        4XX: {description: "As for GET, without a body."}
        5XX: {description: "As for GET, without a body."}
    put:
      operationId: put
      summary: Store a value
      description: Without `ttl`, a conditional put keeps the key's expiry, and an unconditional put removes it.
      parameters:
        - name: ttl
          in: query
          description: The key expires after this time.
          schema: {$ref: "#/components/schemas/Duration"}
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/priority"
      requestBody:
        description: The value. The Content-Type is ignored, and is not stored.
        content:
          application/octet-stream:
            schema: {type: string, format: binary}
      responses:
        "200": {$ref: "#/components/responses/KeyWritten"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}
    post:
      operationId: modify
      summary: Change a counter, or renew a TTL
      description: |
        Give exactly one of `add`, `max`, `min` and `touch`. A counter is stored as decimal text, and an absent key is set to the operand.
        With a condition, the response has no `number`.
      parameters:
        - {name: add, in: query, description: Add this number., schema: {type: integer, format: int64}}
        - {name: max, in: query, description: Keep the larger number., schema: {type: integer, format: int64}}
        - {name: min, in: query, description: Keep the smaller number., schema: {type: integer, format: int64}}
        - name: ttl
          in: query
          description: If this request creates the counter, the counter expires after this time.
          schema: {$ref: "#/components/schemas/Duration"}
        - name: touch
          in: query
          description: The key expires after this time. It keeps its value, and gets a new version.
          schema: {$ref: "#/components/schemas/Duration"}
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/priority"
      responses:
        "200": {$ref: "#/components/responses/KeyWritten"}
        "404": {$ref: "#/components/responses/NotFound"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: delete
      summary: Delete a key
      description: Deleting an absent key succeeds.
      parameters:
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/priority"
      responses:
        "200": {$ref: "#/components/responses/Written"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/kv:
    parameters:
      - $ref: "#/components/parameters/prefix"
      - $ref: "#/components/parameters/start"
      - $ref: "#/components/parameters/end"
    get:
      operationId: scan
      summary: Read one page of a range
      description: |
        A page has at most 4 MiB of keys and values. All pages of a scan are of one state, which includes every write that was acknowledged
        before the first. Any node serves the next page for a minute. After that it responds with 410 if the rows have changed, and the
        `next` of that error continues with newer rows.
      parameters:
        - name: limit
          in: query
          description: The most rows in this page.
          schema: {type: integer, minimum: 1, maximum: 100000, default: 1000}
        - {name: reverse, in: query, description: Begin with the last key., schema: {type: boolean}}
        - {name: keys_only, in: query, description: Leave the values out., schema: {type: boolean}}
        - name: latest
          in: query
          description: Return each row as it is when the scan reaches it. The pages then never expire, but need not be of one state.
          schema: {type: boolean}
        - name: page
          in: query
          description: The `next` of the previous page. Repeat the other parameters unchanged.
          schema: {type: string}
        - $ref: "#/components/parameters/withExpiry"
        - $ref: "#/components/parameters/atFollower"
        - $ref: "#/components/parameters/maxStaleness"
        - $ref: "#/components/parameters/state"
        - $ref: "#/components/parameters/priority"
      responses:
        "200":
          description: The rows in key order.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Page"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: deleteRange
      summary: Delete a range
      description: |
        Give a prefix, or a start and an end. None of them may be empty. Without an Idempotency-Key, the deletion is atomic only within
        each shard.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/priority"
      responses:
        "200":
          description: The range is deleted.
          content:
            application/json:
              schema:
                type: object
                required: [shards]
                properties:
                  shards: {type: integer, description: How many shards took part.}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/count:
    get:
      operationId: count
      summary: Count the rows and bytes of a range
      description: |
        The result is of one state, as a scan's is. The nodes read every row of the range, and the response comes when they have finished.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - {name: latest, in: query, description: Count each row as it is when the count reaches it., schema: {type: boolean}}
        - $ref: "#/components/parameters/atFollower"
        - $ref: "#/components/parameters/maxStaleness"
        - $ref: "#/components/parameters/state"
        - $ref: "#/components/parameters/priority"
      responses:
        "200":
          description: The count.
          content:
            application/json:
              schema:
                type: object
                required: [rows, bytes]
                properties:
                  rows: {type: integer}
                  bytes: {type: integer, description: The size of their keys and values.}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/estimate:
    get:
      operationId: estimate
      summary: Estimate the size of a range, and divide it
      description: Its cost follows the number of shards and parts, and not that of rows. The caller must be allowed to read the whole range.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - name: parts
          in: query
          description: The number of parts of about equal size. A range with few rows has fewer.
          schema: {type: integer, minimum: 1, maximum: 256, default: 1}
        - $ref: "#/components/parameters/priority"
      responses:
        "200":
          description: The estimate.
          content:
            application/json:
              schema:
                type: object
                required: [bytes, keys]
                properties:
                  bytes: {type: integer, description: The approximate size of the keys and values.}
                  keys:
                    type: array
                    description: The start of each part but the first, in ascending order. They need not be keys of rows.
                    items:
                      type: object
                      properties:
                        key: {type: string}
                        key_base64: {type: string, description: Replaces key if that is not UTF-8.}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/begin:
    post:
      operationId: begin
      summary: Fix a state for several reads
      description: |
        The state includes every write that was acknowledged before the request. Any node reads in it, until a minute after its last use.
        A range limits the keys that may be read. To write only if those rows are unchanged, send a batch with `if-version` steps.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - {name: state, in: query, description: Only keep this state for another minute., schema: {type: string}}
        - {name: release, in: query, description: End that state instead., schema: {type: boolean}}
      responses:
        "200":
          description: The state.
          content:
            application/json:
              schema:
                type: object
                required: [state, version]
                properties:
                  state: {type: string, description: Pass it as `state` to reads.}
                  version: {$ref: "#/components/schemas/Version"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/batch:
    post:
      operationId: batch
      summary: Run conditions and writes atomically
      description: |
        The steps run in order, and their keys may be in any shards. The JSON may have 8 MiB, and its keys and values 4 MiB. It may be
        UTF-8, or UTF-16 with a byte order mark.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/priority"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [steps]
              additionalProperties: false
              properties:
                steps:
                  type: array
                  minItems: 1
                  items: {$ref: "#/components/schemas/Step"}
      responses:
        "200": {$ref: "#/components/responses/Written"}
        "409":
          description: A condition does not hold, and nothing was written. The error names the step, counted from 0.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Error"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/watch:
    parameters:
      - {name: key, in: query, description: Watch one key instead of a range., schema: {type: string, minLength: 1}}
      - $ref: "#/components/parameters/prefix"
      - $ref: "#/components/parameters/start"
      - $ref: "#/components/parameters/end"
      - name: reset_if_lost
        in: query
        description: If changes were missed, send a `reset` and the current rows instead of ending with `lost`.
        schema: {type: boolean}
    get:
      operationId: watch
      summary: Follow the changes of a key or range
      description: The watch begins with the current rows, unless one of `now`, `version` and `cursor` is given.
      parameters:
        - name: now
          in: query
          description: Skip the current rows. Every write that begins after the first `mark` is sent.
          schema: {type: boolean}
        - name: version
          in: query
          description: Like `now`, but also send earlier changes with a higher version than this one.
          schema: {$ref: "#/components/schemas/Version"}
        - name: cursor
          in: query
          description: Resume after a line of an earlier watch of the same range.
          schema: {type: string}
        - $ref: "#/components/parameters/priority"
      responses:
        "200": {$ref: "#/components/responses/Events"}
        "410": {$ref: "#/components/responses/Lost"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}
    post:
      operationId: resumeWatch
      summary: Resume a watch whose cursor is too long for a URL
      description: A cursor grows with the number of shards in the range. The URL and the headers of a request may have 64 KiB.
      requestBody:
        required: true
        description: The cursor, in UTF-8, or in UTF-16 with a byte order mark. White space around it is ignored.
        content:
          text/plain:
            schema: {type: string}
      responses:
        "200": {$ref: "#/components/responses/Events"}
        "410": {$ref: "#/components/responses/Lost"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

  /v1/changes:
    get:
      operationId: changes
      summary: Follow the changes of a range in the continuous backup
      description: |
        A durable feed, which can be resumed for as long as the archive is retained. It begins with a `reset` and all rows, unless
        `after` or `cursor` is given. A cluster without an archive of the range responds with 409, and a damaged archive gives `DATA_LOSS`.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - name: after
          in: query
          description: Skip the rows, and begin with the `mark` of the last restore point up to this time, or of the `latest` one.
          schema: {type: string, example: "2030-01-31T11:58:00Z"}
        - name: cursor
          in: query
          description: Resume after a line of an earlier feed of the same range.
          schema: {type: string}
      responses:
        "200":
          description: |
            One Change on each line. A line arrives about every second. After several seconds without one, or when the stream ends,
            resume at another node with the last cursor.
          content:
            application/x-ndjson:
              schema: {$ref: "#/components/schemas/Change"}
        "410": {$ref: "#/components/responses/Lost"}
        4XX: {$ref: "#/components/responses/Rejected"}
        5XX: {$ref: "#/components/responses/Failed"}

components:
  securitySchemes:
    token: {type: http, scheme: bearer, bearerFormat: JWT, description: Accepted only over TLS.}

  parameters:
    prefix:
      name: prefix
      in: query
      description: The keys that begin with this. It cannot be combined with `start` or `end`.
      schema: {type: string}
    start:
      name: start
      in: query
      description: The first key of the range. By default, the range begins with the first key of all.
      schema: {type: string}
    end:
      name: end
      in: query
      description: The range ends before this key. By default, it has no end.
      schema: {type: string}
    withExpiry:
      name: with_expiry
      in: query
      description: Also return when a key with a TTL expires.
      schema: {type: boolean}
    atFollower:
      name: at_follower
      in: query
      description: Read from the replica that is nearest to this node. The read is still linearizable.
      schema: {type: boolean}
    maxStaleness:
      name: max_staleness
      in: query
      description: |
        Any replica may serve the read. Each row includes the writes that were acknowledged at least this long ago. The rows of a scan need
        not be of one state.
      schema: {$ref: "#/components/schemas/Duration"}
    state:
      name: state
      in: query
      description: Read in a state from /v1/begin. If that is too old and the rows have changed, the response is 410.
      schema: {type: string}
    readIfMatch:
      name: If-Match
      in: header
      description: Respond with 412 unless the key has one of these ETags.
      schema: {type: string}
    readIfNoneMatch:
      name: If-None-Match
      in: header
      description: Respond with 304 if the key has one of these ETags.
      schema: {type: string}
    ifMatch:
      name: If-Match
      in: header
      description: |
        Write only if the key has one of these ETags or versions, or with `*` only if the key exists. A weak ETag never matches.
      schema: {type: string, minLength: 1}
    ifNoneMatch:
      name: If-None-Match
      in: header
      description: Write only if the key has none of these ETags, or with `*` only if the key does not exist.
      schema: {type: string, minLength: 1}
    idempotencyKey:
      name: Idempotency-Key
      in: header
      description: |
        Repeating a request with the same key within 10 minutes, at any node, has one effect and returns the first response. Use a new
        key, such as a UUID, for each write.
      schema: {type: string, minLength: 1, maxLength: 128}
    priority:
      name: Shardd-Priority
      in: header
      description: A write with low priority yields to other writes. A scan with low priority yields to gets, writes and other scans.
      schema: {type: string, enum: [normal, low]}

  headers:
    ETag:
      description: The key's version, in quotes.
      required: true
      schema: {type: string, pattern: '^"[0-9]+"$'}
    Expires:
      description: When the key expires. It is sent only for `with_expiry`, and only if the key has a TTL.
      schema: {type: string, format: date-time}
    RetryAfter:
      description: The seconds to wait. It is sent with 429 and 503, and with 504 if the request had an Idempotency-Key.
      schema: {type: integer}

  responses:
    KeyWritten:
      description: The write is on disk at a quorum of replicas.
      headers:
        ETag: {$ref: "#/components/headers/ETag"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Written"}
    Written:
      description: The write is on disk at a quorum of replicas.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Written"}
    NotModified:
      description: The key still has the version in If-None-Match.
      headers:
        ETag: {$ref: "#/components/headers/ETag"}
    NotFound:
      description: The key does not exist.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    PreconditionFailed:
      description: If-Match or If-None-Match does not hold. Nothing was written.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Lost:
      description: No node has the next changes. Start again with the current rows.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Rejected:
      description: |
        400, 408, 413 and 415: correct the request. 401 and 403: the caller may not do this. 409: the cluster's state does not allow it.
        429: a limit is reached, so retry later.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Failed:
      description: |
        503: this attempt changed nothing, so retry at any node. 504: the write may have happened, so
        retry only with the same Idempotency-Key.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Events:
      description: |
        One Event on each line. A line with a cursor arrives about every second. After several seconds without one, or when the stream
        ends, resume at another node with the last cursor.
      content:
        application/x-ndjson:
          schema: {$ref: "#/components/schemas/Event"}

  schemas:
    Version:
      type: string
      pattern: "^[0-9]+$"
      description: An unsigned 64-bit number. A key's version grows with each write.
    Duration:
      type: string
      pattern: "^(([0-9.]+(ns|us|ms|s|m|h))+|[0-9]+[dy])$"
      description: A time with units. A day has 24 hours, and a year has 365 days.
      example: 30s
    Written:
      type: object
      required: [version]
      properties:
        version: {$ref: "#/components/schemas/Version"}
        number:
          type: string
          pattern: "^-?[0-9]+$"
          description: The counter's new value, if the request was a single `add`, `max` or `min` without a condition.
        stamped:
          type: array
          description: The keys that the `put-stamped` steps of a batch have written, in their order.
          items:
            type: object
            properties:
              key: {type: string}
              key_base64: {type: string, format: byte}
    Row:
      type: object
      required: [version]
      properties:
        key: {type: string}
        key_base64: {type: string, format: byte}
        value: {type: string}
        value_base64: {type: string, format: byte}
        version: {$ref: "#/components/schemas/Version"}
        expires: {type: string, format: date-time}
    Page:
      type: object
      required: [rows]
      properties:
        rows:
          type: array
          items: {$ref: "#/components/schemas/Row"}
        next:
          type: string
          description: If present, pass it as `page` to get more rows. Even an empty page may have it.
    Step:
      type: object
      description: |
        | op | fields |
        |---|---|
        | `if-absent`, `if-present`, `del` | `key` |
        | `if-version` | `key`, `version` (`"0"` means absent) |
        | `if-value` | `key`, `value` |
        | `put`, `append`, `put-if-greater` | `key`, `value`, optional `ttl` |
        | `add`, `max`, `min` | `key`, `number`, optional `ttl` |
        | `put-stamped` | `prefix`, `value`, optional `ttl`. The key is the prefix and a stamp that grows with the order of commits |
        | `index-stamped` | `key`, optional `ttl`. The value is the key of the last `put-stamped` before it |
        | `touch` | `key`, `ttl` |
        | `del-prefix` | `prefix` |
        | `del-range` | `start`, `end` |
      required: [op]
      additionalProperties: false
      properties:
        op:
          type: string
          enum: [if-absent, if-present, if-version, if-value, put, put-stamped, index-stamped, del, del-prefix, del-range, add, max, min, append, put-if-greater, touch]
        key: {type: string}
        key_base64: {type: string, format: byte}
        value: {type: string}
        value_base64: {type: string, format: byte}
        prefix: {type: string}
        prefix_base64: {type: string, format: byte}
        start: {type: string}
        start_base64: {type: string, format: byte}
        end: {type: string}
        end_base64: {type: string, format: byte}
        version: {$ref: "#/components/schemas/Version"}
        number:
          oneOf:
            - {type: integer, format: int64}
            - {type: string, pattern: "^-?[0-9]+$"}
        ttl: {$ref: "#/components/schemas/Duration"}
    Event:
      type: object
      description: |
        | kind | meaning | fields |
        |---|---|---|
        | `row`, `put` | an initial row; a new value | `key`, `value`, `version`, `expires` if it has a TTL |
        | `delete`, `expire` | the key was deleted; its TTL ended | `key`, `version` |
        | `delete-range` | the keys of a range were deleted. An empty `end` means no end | `start`, `end`, `version` |
        | `reset` | changes were missed. Discard the range, whose current rows follow | `start`, `end` |
        | `mark` | all initial rows have been sent, and all changes up to `version` | `version`, `cursor` |
        | `progress` | a position to resume from | `cursor` |
        | `lost` | the last line: changes were missed. Start again without a cursor | `code`, `error` |
        | `error` | the last line: after `UNAVAILABLE`, resume at another node | `code`, `error` |
      required: [kind]
      properties:
        kind:
          type: string
          enum: [row, put, delete, expire, delete-range, reset, mark, progress, lost, error]
        key: {type: string}
        key_base64: {type: string, format: byte}
        value: {type: string}
        value_base64: {type: string, format: byte}
        start: {type: string}
        start_base64: {type: string, format: byte}
        end: {type: string}
        end_base64: {type: string, format: byte}
        version: {$ref: "#/components/schemas/Version"}
        expires: {type: string, format: date-time}
        cursor: {type: string}
        code: {type: string}
        error: {type: string}
    Change:
      type: object
      description: |
        | kind | meaning | fields |
        |---|---|---|
        | `row`, `put` | a row after a `reset`; a new value | `key`, `value`, `version`, `expires` if it has a TTL |
        | `delete` | the key was deleted, or its TTL ended | `key` |
        | `delete-range` | the keys of a range were deleted. An empty `end` means no end | `start`, `end` |
        | `reset` | discard the range, whose rows follow | `start`, `end` |
        | `mark` | the lines so far add up to the state of a restore point, with whole transactions | `point`, `time`, `cursor` |
        | `progress` | a position to resume from | `cursor` |
        | `heartbeat` | the node is still reading | |
        | `lost` | the last line: the cursor has expired, or its timeline has ended. Start again without a cursor | `code`, `error` |
        | `error` | the last line: after `UNAVAILABLE`, resume at another node | `code`, `error` |
      required: [kind]
      properties:
        kind:
          type: string
          enum: [row, put, delete, delete-range, reset, mark, progress, heartbeat, lost, error]
        key: {type: string}
        key_base64: {type: string, format: byte}
        value: {type: string}
        value_base64: {type: string, format: byte}
        start: {type: string}
        start_base64: {type: string, format: byte}
        end: {type: string}
        end_base64: {type: string, format: byte}
        version: {$ref: "#/components/schemas/Version"}
        expires: {type: string, format: date-time}
        point: {type: string, description: "TIMELINE/ROUND, with which a restore selects the same state."}
        time: {type: string, format: date-time}
        cursor: {type: string}
        code: {type: string}
        error: {type: string}
    Error:
      type: object
      required: [code, error, outcome]
      properties:
        code: {type: string, description: The name of a gRPC status code., example: NOT_FOUND}
        error: {type: string, description: The cause and the remedy.}
        next: {type: string, description: "After a page that is too old: pass it as `page` to continue with newer rows."}
        outcome:
          type: string
          enum: [NOT_DONE, OUTCOME_UNKNOWN, PARTLY_DONE]
          description: |
            NOT_DONE: nothing was written, and nothing will be. OUTCOME_UNKNOWN: the write may have happened, or an earlier attempt with
            the same Idempotency-Key. PARTLY_DONE: the deletion of a range failed after its first shards.
