// The certificate files. They are read again for each connection, because tools renew them in place.

import { createPrivateKey, X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { checkServerIdentity, type ConnectionOptions, createSecureContext, type SecureContext } from "node:tls";
import { InvalidError } from "./errors.js";

export interface TlsFiles {
  caFile: string;
  certFile: string | undefined;
  keyFile: string | undefined;
}

export class Tls {
  readonly #files: TlsFiles;
  readonly #serverName: string | undefined;
  #contents: Buffer[];
  #context: SecureContext;

  /** Throws if a file is missing or of no use. */
  constructor(files: TlsFiles, serverName: string | undefined) {
    this.#files = files;
    this.#serverName = serverName;
    this.#contents = this.#read();
    this.#context = parse(files, this.#contents);
  }

  #read(): Buffer[] {
    const { caFile, certFile, keyFile } = this.#files;
    return [caFile, certFile, keyFile].filter((name) => name !== undefined).map((name) => readFileSync(name));
  }

  /** Returns the same context until the files have other, valid contents. */
  load(): SecureContext {
    try {
      const contents = this.#read();
      if (!contents.every((bytes, i) => this.#contents[i]?.equals(bytes))) {
        this.#context = parse(this.#files, contents);
        this.#contents = contents;
      }
    } catch {
      // A renewal may have replaced only one of the files so far.
    }
    return this.#context;
  }

  options(host: string): ConnectionOptions {
    const name = this.#serverName ?? host;
    return {
      secureContext: this.load(),
      rejectUnauthorized: true, // the default depends on NODE_TLS_REJECT_UNAUTHORIZED
      checkServerIdentity: (_, certificate) => checkServerIdentity(name, certificate),
      servername: isIP(name) ? undefined : name,
      ALPNProtocols: ["h2"],
    };
  }
}

function parse({ caFile, certFile, keyFile }: TlsFiles, [caBytes, certBytes, keyBytes]: Buffer[]): SecureContext {
  const ca = certificatesIn(caFile, caBytes as Buffer);
  if (certFile === undefined || keyFile === undefined) return createSecureContext({ ca });
  const cert = certificatesIn(certFile, certBytes as Buffer);
  const key = orInvalid(`${keyFile} has no private key in PEM`, () => createPrivateKey(keyBytes as Buffer));
  if (!new X509Certificate(cert).checkPrivateKey(key)) throw new InvalidError(`${keyFile} is not the key of ${certFile}`);
  return orInvalid(`${certFile} cannot be used`, () => createSecureContext({ ca, cert, key: keyBytes }));
}

/** Converts a file in PEM or DER to PEM. Node.js itself skips what it cannot parse, and takes an empty file for none. */
function certificatesIn(name: string, bytes: Buffer): string {
  const blocks = bytes.toString("latin1").match(/-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----/g) ?? [bytes];
  return orInvalid(`${name} has no valid certificate`, () => blocks.map((block) => new X509Certificate(block).toString()).join(""));
}

function orInvalid<T>(message: string, make: () => T): T {
  try {
    return make();
  } catch (cause) {
    throw new InvalidError(message, { cause });
  }
}
