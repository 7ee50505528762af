// What programs do with `@kubernetes/client-node`: typed and untyped objects, patches, programs and logs of the pod `tools`.
import assert from 'node:assert/strict';
import { PassThrough } from 'node:stream';
import { text } from 'node:stream/consumers';
import * as k8s from '@kubernetes/client-node';

const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);
const objects = k8s.KubernetesObjectApi.makeApiClient(config);
const namespace = 'node';
const map = (name, data = {}) => ({ apiVersion: 'v1', kind: 'ConfigMap', metadata: { name, namespace }, data });

async function refused(promise, code, reason) {
    const error = await promise.then(() => assert.fail(`not refused with ${code} ${reason}`), (error) => error);
    assert.equal(error.code, code, `${error}`);
    assert.equal(JSON.parse(error.body).reason, reason);
}

async function typed() {
    const made = await core.createNamespacedConfigMap({ namespace, body: map('a', { k: '1' }) });
    assert(made.metadata.creationTimestamp instanceof Date);
    await refused(core.createNamespacedConfigMap({ namespace, body: map('a') }), 409, 'AlreadyExists');
    const merge = k8s.setHeaderOptions('Content-Type', k8s.PatchStrategy.MergePatch);
    const newer = await core.patchNamespacedConfigMap({ name: 'a', namespace, body: { data: { k: '2' } } }, merge);
    assert.deepEqual(newer.data, { k: '2' });
    await refused(core.replaceNamespacedConfigMap({ name: 'a', namespace, body: made }), 409, 'Conflict');
    await core.createNamespacedConfigMap({ namespace, body: map('second') });
    const page = await core.listNamespacedConfigMap({ namespace, limit: 1 });
    assert.equal(page.items.length, 1);
    assert(page.metadata._continue);
}

async function untyped() {
    const apply = (k, manager, force) => objects.patch(
        map('b', { k }), undefined, undefined, manager, force, k8s.PatchStrategy.ServerSideApply);
    assert.equal((await apply('1', 'one')).data.k, '1');
    await refused(apply('2', 'two'), 409, 'Conflict');
    assert.equal((await apply('2', 'two', true)).data.k, '2');
    const found = await objects.list('v1', 'ConfigMap', namespace, undefined, undefined, undefined, 'metadata.name=b');
    assert.deepEqual(found.items.map((item) => item.metadata.name), ['b']);
    await objects.delete(map('b'));
    await refused(objects.read(map('b')), 404, 'NotFound');
}

async function programs() {
    const [stdin, stdout] = [new PassThrough(), new PassThrough()];
    const status = await new Promise((resolve, reject) => {
        const command = ['sh', '-c', 'read line; echo got $line; exit 3'];
        new k8s.Exec(config).exec('default', 'tools', 'tools', command, stdout, null, stdin, false, resolve).catch(reject);
        stdin.write('this\n');
    });
    assert.deepEqual([status.status, status.reason], ['Failure', 'NonZeroExitCode']);
    assert.deepEqual(status.details.causes, [{ reason: 'ExitCode', message: '3' }]);
    stdout.end();
    assert.equal(await text(stdout), 'got this\n');
    const said = new PassThrough();
    await new k8s.Log(config).log('default', 'tools', 'tools', said, { follow: true, tailLines: 1 });
    for await (const chunk of said) {
        assert.equal(`${chunk}`.split('\n')[0], 'alive');
        break;
    }
}

await core.createNamespace({ body: { metadata: { name: namespace } } });
await typed();
await untyped();
await programs();
await core.deleteNamespace({ name: namespace });
process.exit(0);
