// Requests to the node. The token travels in a header, never in a URL or a cookie.

async function request(path, options) {
  const headers = {'Content-Type': 'application/json'};
  if (sessionStorage.token) headers.Authorization = 'Bearer ' + sessionStorage.token;
  const response = await fetch('api/' + path, {headers, ...options});
  if (response.ok) return response;
  const isJSON = response.headers.get('Content-Type') === 'application/json'; // the node's guard answers in plain text
  throw Object.assign(new Error(isJSON ? (await response.json()).error : await response.text()), {status: response.status});
}

export const get = async (path, signal) => (await request(path, {signal})).json();
export const post = async (path, body) => (await request(path, {method: 'POST', body: JSON.stringify(body)})).json();

// events yields [name, data] for each server-sent event, and calls heard for any bytes. EventSource cannot send a header.
export async function* events(query, signal, heard) {
  const reader = (await request('events?' + query, {signal})).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; ;) {
    const {value, done} = await reader.read();
    if (done) return;
    heard();
    const whole = (rest + value).split('\n\n');
    rest = whole.pop();
    for (const text of whole) {
      const [, name, data] = text.match(/^event: (\w+)\ndata: (.*)$/s);
      yield [name, JSON.parse(data)];
    }
  }
}
